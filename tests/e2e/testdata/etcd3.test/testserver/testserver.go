// Package testserver replaces its namesake in k8s.io/apiserver/pkg/storage/etcd3. Instead of embedding etcd, it runs
// the program in $ETCD_BIN.
package testserver

import (
	"bytes"
	"context"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// Config has the fields of etcd's embed.Config that the tests set.
type Config struct {
	WatchProgressNotifyInterval time.Duration
}

// NewTestConfig returns etcd's defaults.
func NewTestConfig(testing.TB) *Config {
	return &Config{WatchProgressNotifyInterval: 10 * time.Minute}
}

func freeURL(t testing.TB) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	return "http://" + listener.Addr().String()
}

// RunEtcd starts a member that lasts until the end of the test, and returns a client that records its reads.
func RunEtcd(t testing.TB, config *Config) *kubernetes.Client {
	if config == nil {
		config = NewTestConfig(t)
	}
	url, peer := freeURL(t), freeURL(t)
	member := exec.Command(os.Getenv("ETCD_BIN"), "--data-dir", t.TempDir(),
		"--listen-client-urls", url, "--advertise-client-urls", url,
		"--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer, "--initial-cluster", "default="+peer,
		"--watch-progress-notify-interval", config.WatchProgressNotifyInterval.String())
	var log bytes.Buffer
	member.Stderr = &log
	require.NoError(t, member.Start())
	t.Cleanup(func() {
		_ = member.Process.Kill()
		_ = member.Wait()
		if t.Failed() {
			t.Log(log.String())
		}
	})
	// gRPC would wait for a second after a refused connection.
	require.Eventually(t, func() bool {
		connection, err := net.Dial("tcp", url[len("http://"):])
		return err == nil && connection.Close() == nil
	}, time.Minute, 10*time.Millisecond)

	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = client.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, err = client.KV.Get(ctx, "ready")
	require.NoError(t, err)
	client.KV = storagetesting.NewKVRecorder(client.KV)
	client.Kubernetes = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	return client
}
