package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"sync"
	"time"

	"k8s.io/client-go/rest"
)

const volumesPath = "/api/v1/persistentvolumes/"

type object = map[string]any

// A plain client, because a test starts four stand-ins, and each would pay for registering the types of a clientset.
var apiClient = sync.OnceValues(func() (*http.Client, string) {
	config := must(rest.InClusterConfig())
	return must(rest.HTTPClientFor(config)), config.Host
})

// api sends a request, and decodes the response into result unless that is nil. To create what exists is no error.
func api(method, path string, body, result any) error {
	client, host := apiClient()
	var encoded []byte
	if body != nil {
		encoded = must(json.Marshal(body))
	}
	request := must(http.NewRequest(method, host+path, bytes.NewReader(encoded)))
	request.Header.Set("Content-Type", "application/json")
	if method == "PATCH" {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	switch {
	case method == "POST" && response.StatusCode == http.StatusConflict:
		return nil
	case response.StatusCode >= 300:
		return fmt.Errorf("%s %s: %s", method, path, text)
	case err != nil || result == nil:
		return err
	}
	return json.Unmarshal(text, result)
}

// reconcile passes every object of a collection to sync, once a second.
func reconcile[T any](collection string, sync func(*T) error) {
	for ; ; time.Sleep(time.Second) {
		var list struct{ Items []*T }
		if err := api("GET", collection, nil, &list); err != nil {
			log.Print(err)
		}
		for _, item := range list.Items {
			if err := sync(item); err != nil {
				log.Print(err)
			}
		}
	}
}
