// A device plugin with the devices a to d, which are all /dev/zero. It prefers the last ones.
//
// Usage: device-plugin RESOURCE kubelet|registry DIR
//
// Files in DIR control it: with unhealthy-ID it reports that device as unhealthy, with broken it fails Allocate, and
// with cdi it adds a CDI device. It writes started-IDS before a container starts. Containers get DIR at /control.
package main

import (
	"context"
	"errors"
	"log"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"
	api "k8s.io/kubelet/pkg/apis/deviceplugin/v1beta1"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

const poll = 100 * time.Millisecond

type plugin struct {
	api.UnimplementedDevicePluginServer
	registration.UnimplementedRegistrationServer
	resource, dir string
}

func main() {
	p := &plugin{resource: os.Args[1], dir: os.Args[3]}
	name := filepath.Base(p.resource) + ".sock"
	socket, usesRegistry := api.DevicePluginPath+name, os.Args[2] == "registry"
	if usesRegistry {
		socket = "/var/lib/kubelet/plugins_registry/" + name
	}
	for ; ; time.Sleep(poll) {
		os.Remove(socket)
		listener, err := net.Listen("unix", socket)
		if err != nil {
			log.Fatal(err)
		}
		server := grpc.NewServer()
		api.RegisterDevicePluginServer(server, p)
		registration.RegisterRegistrationServer(server, p)
		go server.Serve(listener)
		if !usesRegistry {
			err = p.register(name)
			log.Println("Register", err)
		}
		// A kubelet that starts removes the socket.
		for err == nil && exists(socket) {
			time.Sleep(poll)
		}
		server.Stop()
	}
}

// register dials a bare path, which makes grpc-go send that path as the authority.
func (p *plugin) register(endpoint string) error {
	dial := func(_ context.Context, path string) (net.Conn, error) { return net.Dial("unix", path) }
	connection, err := grpc.Dial(api.KubeletSocket, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer connection.Close()
	request := &api.RegisterRequest{Version: api.Version, Endpoint: endpoint, ResourceName: p.resource}
	_, err = api.NewRegistrationClient(connection).Register(context.Background(), request)
	return err
}

func exists(path ...string) bool {
	_, err := os.Stat(filepath.Join(path...))
	return err == nil
}

func (p *plugin) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.DevicePlugin, Name: p.resource, SupportedVersions: []string{api.Version}}, nil
}

func (p *plugin) NotifyRegistrationStatus(_ context.Context, status *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	log.Println("NotifyRegistrationStatus", status)
	return &registration.RegistrationStatusResponse{}, nil
}

func (p *plugin) GetDevicePluginOptions(context.Context, *api.Empty) (*api.DevicePluginOptions, error) {
	return &api.DevicePluginOptions{PreStartRequired: true, GetPreferredAllocationAvailable: true}, nil
}

func (p *plugin) ListAndWatch(_ *api.Empty, stream api.DevicePlugin_ListAndWatchServer) error {
	var sent *api.ListAndWatchResponse
	for ; stream.Context().Err() == nil; time.Sleep(poll) {
		report := &api.ListAndWatchResponse{}
		for _, id := range []string{"a", "b", "c", "d"} {
			device := &api.Device{ID: id, Health: api.Healthy}
			if exists(p.dir, "unhealthy-"+id) {
				device.Health = api.Unhealthy
			}
			report.Devices = append(report.Devices, device)
		}
		if !proto.Equal(report, sent) {
			stream.Send(report)
			sent = report
		}
	}
	return nil
}

func (p *plugin) GetPreferredAllocation(_ context.Context, r *api.PreferredAllocationRequest) (*api.PreferredAllocationResponse, error) {
	request := r.ContainerRequests[0]
	ids := request.MustIncludeDeviceIDs
	slices.Sort(request.AvailableDeviceIDs)
	for _, id := range slices.Backward(request.AvailableDeviceIDs) {
		if len(ids) < int(request.AllocationSize) && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return &api.PreferredAllocationResponse{ContainerResponses: []*api.ContainerPreferredAllocationResponse{{DeviceIDs: ids}}}, nil
}

func (p *plugin) Allocate(_ context.Context, r *api.AllocateRequest) (*api.AllocateResponse, error) {
	if exists(p.dir, "broken") {
		return nil, errors.New("broken")
	}
	ids, name := r.ContainerRequests[0].DevicesIds, filepath.Base(p.resource)
	response := &api.ContainerAllocateResponse{
		Envs:        map[string]string{strings.ToUpper(name): strings.Join(ids, "")},
		Mounts:      []*api.Mount{{ContainerPath: "/control", HostPath: p.dir, ReadOnly: true}},
		Annotations: map[string]string{p.resource: "allocated"},
	}
	for _, id := range ids {
		response.Devices = append(response.Devices, &api.DeviceSpec{ContainerPath: "/dev/" + name + "-" + id, HostPath: "/dev/zero", Permissions: "rw"})
	}
	if exists(p.dir, "cdi") {
		response.CdiDevices = []*api.CDIDevice{{Name: p.resource + "=all"}}
	}
	return &api.AllocateResponse{ContainerResponses: []*api.ContainerAllocateResponse{response}}, nil
}

func (p *plugin) PreStartContainer(_ context.Context, r *api.PreStartContainerRequest) (*api.PreStartContainerResponse, error) {
	return &api.PreStartContainerResponse{}, os.WriteFile(filepath.Join(p.dir, "started-"+strings.Join(r.DevicesIds, "")), nil, 0o644)
}
