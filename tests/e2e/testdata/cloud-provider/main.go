// A cloud controller manager on upstream's library, for a cloud whose machines are the files of a directory.
//
//	cloud-provider KUBECONFIG DIRECTORY
package main

import (
	"context"
	"os"
	"path/filepath"
	"time"

	v1 "k8s.io/api/core/v1"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	cloudprovider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/controllers/node"
	"k8s.io/cloud-provider/controllers/nodelifecycle"
	metrics "k8s.io/component-base/metrics/prometheus/controllers"
)

// The embedded interface stands for the features that the two controllers never ask for.
type cloud struct {
	cloudprovider.Interface
	dir string
}

func (cloud) ProviderName() string                             { return "files" }
func (cloud) Instances() (cloudprovider.Instances, bool)       { return nil, false }
func (c cloud) InstancesV2() (cloudprovider.InstancesV2, bool) { return c, true }

func (cloud) InstanceShutdown(context.Context, *v1.Node) (bool, error) { return false, nil }

func (c cloud) InstanceExists(_ context.Context, node *v1.Node) (bool, error) {
	_, err := os.Stat(filepath.Join(c.dir, node.Name))
	return err == nil, nil
}

// Each file contains the address of its machine.
func (c cloud) InstanceMetadata(_ context.Context, node *v1.Node) (*cloudprovider.InstanceMetadata, error) {
	address, err := os.ReadFile(filepath.Join(c.dir, node.Name))
	return &cloudprovider.InstanceMetadata{
		ProviderID: "files://" + node.Name,
		Zone:       "zone-a",
		NodeAddresses: []v1.NodeAddress{
			{Type: v1.NodeInternalIP, Address: string(address)},
			{Type: v1.NodeHostName, Address: node.Name + ".example"},
		},
	}, err
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, provider := context.Background(), cloud{dir: os.Args[2]}
	client := kubernetes.NewForConfigOrDie(must(clientcmd.BuildConfigFromFlags("", os.Args[1])))
	factory := informers.NewSharedInformerFactory(client, 0)
	nodes, registry := factory.Core().V1().Nodes(), metrics.NewControllerManagerMetrics("files")
	initializer := must(node.NewCloudNodeController(nodes, client, provider, time.Hour, 1, 1))
	lifecycle := must(nodelifecycle.NewCloudNodeLifecycleController(nodes, client, provider, time.Second, 1))
	factory.Start(ctx.Done())
	go initializer.RunWithContext(ctx, registry)
	lifecycle.Run(ctx, registry)
}
