// Stand-ins for the programs of upstream's storage tests that are not built from upstream's modules. Each takes the
// flags that the tests' manifests give the original. The name of the executable selects the program.
package main

import (
	"context"
	"flag"
	"log"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
)

// running ends when the container is asked to stop.
var running, _ = signal.NotifyContext(context.Background(), syscall.SIGTERM)

var programs = map[string]func(){
	"hostpathplugin":            hostPathPlugin,
	"csi-node-driver-registrar": registrar,
	"livenessprobe":             livenessProbe,
	"csi-attacher":              attacher,
	"hello-populator":           populator,
	"nfs-provisioner":           nfsProvisioner,
}

// The listeners to close on exit, which removes their sockets. No program has more than two.
var listeners = make(chan net.Listener, 2)

func main() {
	program, found := programs[filepath.Base(os.Args[0])]
	if !found {
		log.Fatalf("there is no stand-in named %s", os.Args[0])
	}
	syscall.Umask(0)
	go program()
	<-running.Done()
	for len(listeners) > 0 {
		(<-listeners).Close()
	}
}

// parseFlags also accepts the given flags, which make no difference to a stand-in.
func parseFlags(irrelevant ...string) {
	for _, name := range append(irrelevant, "v") {
		flag.String(name, "", "has no effect")
	}
	flag.Parse()
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// listen takes tcp://ADDRESS, unix://PATH or PATH.
func listen(endpoint string) net.Listener {
	network, address, found := strings.Cut(endpoint, "://")
	if !found {
		network, address = "unix", endpoint
	}
	if network == "unix" {
		os.Remove(address)
	}
	listener := must(net.Listen(network, address))
	listeners <- listener
	return listener
}
