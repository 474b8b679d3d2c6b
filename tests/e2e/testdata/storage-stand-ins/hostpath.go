package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"sync"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

// driver keeps volumes and snapshots as directories and sparse files. It rejects calls that break the order of the
// specification.
type driver struct {
	csi.UnimplementedIdentityServer
	csi.UnimplementedControllerServer
	csi.UnimplementedNodeServer
	name, node, dir, mutableParameter string
	limit                             int64
	attaches, checksLifecycle         bool

	lock      sync.Mutex
	volumes   map[string]*volume
	snapshots map[string]*csi.Snapshot
}

type volume struct {
	Path  string
	Bytes int64
	// The loop device of a block volume, which is released when this is closed.
	device                         *os.File
	IsInline, IsAttached, IsStaged bool
	Targets                        map[string]bool
}

func hostPathPlugin() {
	d := &driver{volumes: map[string]*volume{}, snapshots: map[string]*csi.Snapshot{}}
	endpoint := flag.String("endpoint", "", "the socket to serve")
	remote := flag.String("proxy-endpoint", "", "leaves the calls to a server that connects here")
	flag.StringVar(&d.name, "drivername", "", "the driver's name")
	flag.StringVar(&d.node, "nodeid", "", "the node's name")
	flag.StringVar(&d.mutableParameter, "accepted-mutable-parameter-names", "", "what a VolumeAttributesClass may set")
	flag.Int64Var(&d.limit, "maxvolumespernode", 0, "the limit to report")
	flag.Int64Var(&d.limit, "attach-limit", 0, "the limit to report")
	flag.BoolVar(&d.attaches, "enable-attach", false, "requires ControllerPublishVolume")
	flag.Bool("enable-topology", true, "has no effect")
	flag.BoolVar(&d.checksLifecycle, "check-volume-lifecycle", false, "refuses to detach a staged volume")
	parseFlags("statedir", "node-expand-required", "enable-controller-modify-volume")
	if *remote != "" {
		pair(*endpoint, listen(*remote))
		return
	}
	// The socket's directory is in the worker's, so that nothing outlives the cluster.
	listener := listen(*endpoint)
	d.dir = filepath.Dir(listener.Addr().String())
	d.restore()
	server := grpc.NewServer(grpc.UnaryInterceptor(d.intercept))
	csi.RegisterIdentityServer(server, d)
	csi.RegisterControllerServer(server, d)
	csi.RegisterNodeServer(server, d)
	log.Print(server.Serve(listener))
}

// save keeps the state for a restart, which the liveness probe causes on a busy host.
func (d *driver) save() {
	state := must(json.Marshal([]any{d.volumes, d.snapshots}))
	if err := errors.Join(os.WriteFile(d.dir+"/state.new", state, 0o600), os.Rename(d.dir+"/state.new", d.dir+"/state")); err != nil {
		log.Fatal(err)
	}
}

func (d *driver) restore() {
	state, err := os.ReadFile(d.dir + "/state")
	if errors.Is(err, os.ErrNotExist) {
		return
	}
	if err := json.Unmarshal(must(state, err), &[]any{&d.volumes, &d.snapshots}); err != nil {
		log.Fatal(err)
	}
	for _, v := range d.volumes {
		if found, err := os.Stat(v.Path); err == nil && !found.IsDir() {
			v.device = must(attachLoopDevice(v.Path, found.Size()))
		}
	}
}

// pair joins each client with a connection that the test process has opened through port forwarding.
func pair(endpoint string, servers net.Listener) {
	// Upstream's sidecars exit if they can connect but get no response, so the socket appears with the first server.
	clients := sync.OnceValue(func() net.Listener { return listen(endpoint) })
	relay := func(to, from net.Conn) {
		io.Copy(to, from)
		to.Close()
	}
	for {
		server, err := servers.Accept()
		if err != nil {
			return
		}
		client, err := clients().Accept()
		if err != nil {
			return
		}
		go relay(client, server)
		go relay(server, client)
	}
}

// intercept serializes the calls, and logs them in the form that the tests parse.
func (d *driver) intercept(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	d.lock.Lock()
	defer d.lock.Unlock()
	response, err := handle(ctx, request)
	d.save()
	entry := object{"Method": info.FullMethod, "Request": request}
	if err != nil {
		entry["Error"], entry["FullError"] = err.Error(), status.Convert(err).Proto()
	}
	log.Printf("gRPCCall: %s", must(json.Marshal(entry)))
	return response, err
}

func (d *driver) topology() *csi.Topology {
	return &csi.Topology{Segments: map[string]string{"topology.hostpath.csi/node": d.node}}
}

func (d *driver) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: d.name, VendorVersion: "1"}, nil
}

func (d *driver) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

func (d *driver) GetPluginCapabilities(context.Context, *csi.GetPluginCapabilitiesRequest) (*csi.GetPluginCapabilitiesResponse, error) {
	offer := func(kind csi.PluginCapability_Service_Type) *csi.PluginCapability {
		return &csi.PluginCapability{Type: &csi.PluginCapability_Service_{Service: &csi.PluginCapability_Service{Type: kind}}}
	}
	return &csi.GetPluginCapabilitiesResponse{Capabilities: []*csi.PluginCapability{
		offer(csi.PluginCapability_Service_CONTROLLER_SERVICE),
		offer(csi.PluginCapability_Service_VOLUME_ACCESSIBILITY_CONSTRAINTS),
	}}, nil
}
