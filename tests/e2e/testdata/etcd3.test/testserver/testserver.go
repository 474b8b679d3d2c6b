// Package testserver takes the place of the package of that name in Kubernetes' storage/etcd3 tests. Instead of
// embedding etcd, it runs the program that $ETCD_BIN names.
package testserver

import (
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// NewTestConfig returns the defaults. RunEtcd reads only the one field that the tests change.
func NewTestConfig(testing.TB) *embed.Config {
	return embed.NewConfig()
}

// RunEtcd starts one member for the duration of the test, and connects to it. The config may be nil.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	clientURL, peerURL := freeURL(t), freeURL(t)
	member := exec.Command(os.Getenv("ETCD_BIN"), "--data-dir="+t.TempDir(), "--initial-cluster=default="+peerURL,
		"--listen-client-urls="+clientURL, "--advertise-client-urls="+clientURL,
		"--listen-peer-urls="+peerURL, "--initial-advertise-peer-urls="+peerURL)
	if config != nil && config.WatchProgressNotifyInterval > 0 {
		member.Args = append(member.Args, "--watch-progress-notify-interval="+config.WatchProgressNotifyInterval.String())
	}
	require.NoError(t, member.Start())
	t.Cleanup(func() {
		member.Process.Kill()
		member.Wait()
	})

	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{clientURL}, Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	serves := func() bool {
		_, err := client.KV.Get(t.Context(), "ready")
		return err == nil
	}
	require.Eventually(t, serves, time.Minute, 20*time.Millisecond)
	// Some tests count the requests that the storage layer sends.
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV, lists), lists
	return client
}

func freeURL(t testing.TB) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	return "http://" + listener.Addr().String()
}
