// An adapter on upstream's custom-metrics-apiserver, as KEDA and prometheus-adapter are. Custom metrics come from
// upstream's test provider. Its external metrics are constants, so here they are the annotations of a namespace.
package main

import (
	"context"
	"log"
	"net/http"
	"os"

	"github.com/emicklei/go-restful/v3"
	"k8s.io/apimachinery/pkg/api/resource"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/client-go/kubernetes"
	"k8s.io/component-base/logs"
	external "k8s.io/metrics/pkg/apis/external_metrics"
	"sigs.k8s.io/custom-metrics-apiserver/pkg/cmd"
	"sigs.k8s.io/custom-metrics-apiserver/pkg/provider"
	"sigs.k8s.io/custom-metrics-apiserver/pkg/provider/defaults"
	testprovider "sigs.k8s.io/custom-metrics-apiserver/test-adapter/provider"
)

type annotations struct {
	defaults.DefaultExternalMetricsProvider
	client kubernetes.Interface
}

func (a *annotations) GetExternalMetric(ctx context.Context, name string, _ labels.Selector, info provider.ExternalMetricInfo) (*external.ExternalMetricValueList, error) {
	namespace, err := a.client.CoreV1().Namespaces().Get(ctx, name, meta.GetOptions{})
	if err != nil {
		return nil, err
	}
	value, err := resource.ParseQuantity(namespace.Annotations[info.Metric])
	items := []external.ExternalMetricValue{{MetricName: info.Metric, Timestamp: meta.Now(), Value: value}}
	return &external.ExternalMetricValueList{Items: items}, err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	adapter := &cmd.AdapterBase{}
	logs.AddFlags(adapter.Flags())
	if err := adapter.Flags().Parse(os.Args); err != nil {
		log.Fatal(err)
	}
	custom, writes := testprovider.NewFakeProvider(must(adapter.DynamicClient()), must(adapter.RESTMapper()))
	adapter.WithCustomMetrics(custom)
	adapter.WithExternalMetrics(&annotations{client: kubernetes.NewForConfigOrDie(must(adapter.ClientConfig()))})
	go func() { log.Fatal(http.ListenAndServe(":8080", restful.NewContainer().Add(writes))) }()
	log.Fatal(adapter.Run(context.Background()))
}
