// A CSI driver whose volumes are directories below /data. It rejects calls that break the specification's order.
//
// Usage: csi-driver NODE MAX_VOLUMES
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"
	"strconv"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

const (
	name     = "directories.example.com"
	endpoint = "/var/lib/kubelet/plugins/" + name + "/csi.sock"
)

type driver struct {
	csi.UnimplementedIdentityServer
	csi.UnimplementedControllerServer
	csi.UnimplementedNodeServer
	registration.UnimplementedRegistrationServer
	node       string
	maxVolumes int64
}

func main() {
	maxVolumes, _ := strconv.ParseInt(os.Args[2], 10, 64)
	d := &driver{node: os.Args[1], maxVolumes: maxVolumes}
	server := grpc.NewServer(grpc.UnaryInterceptor(
		func(ctx context.Context, request any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
			response, err := handle(ctx, request)
			log.Println(filepath.Base(info.FullMethod), err)
			return response, err
		}))
	csi.RegisterIdentityServer(server, d)
	csi.RegisterControllerServer(server, d)
	csi.RegisterNodeServer(server, d)
	registration.RegisterRegistrationServer(server, d)
	go server.Serve(listen(endpoint))
	log.Fatal(server.Serve(listen("/var/lib/kubelet/plugins_registry/" + name + "-reg.sock")))
}

func listen(path string) net.Listener {
	os.MkdirAll(filepath.Dir(path), 0o750)
	os.Remove(path)
	listener, err := net.Listen("unix", path)
	if err != nil {
		log.Fatal(err)
	}
	return listener
}

func isMountPoint(path string) bool {
	var stat unix.Statx_t
	return unix.Statx(unix.AT_FDCWD, path, 0, 0, &stat) == nil && stat.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0
}

func bind(source, target string) error {
	if isMountPoint(target) {
		return nil
	}
	return errors.Join(os.MkdirAll(source, 0o755), unix.Mount(source, target, "", unix.MS_BIND, ""))
}

func unmount(path string) error {
	if !isMountPoint(path) {
		return nil
	}
	return unix.Unmount(path, 0)
}

func (d *driver) topology() *csi.Topology {
	return &csi.Topology{Segments: map[string]string{name + "/node": d.node}}
}

func (d *driver) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.CSIPlugin, Name: name, Endpoint: endpoint, SupportedVersions: []string{"1.0.0"}}, nil
}

func (d *driver) NotifyRegistrationStatus(_ context.Context, status *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	if !status.PluginRegistered {
		log.Fatal(status.Error)
	}
	return &registration.RegistrationStatusResponse{}, nil
}

func (d *driver) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: name, VendorVersion: "1"}, nil
}

func (d *driver) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

func (d *driver) GetPluginCapabilities(context.Context, *csi.GetPluginCapabilitiesRequest) (*csi.GetPluginCapabilitiesResponse, error) {
	response := &csi.GetPluginCapabilitiesResponse{}
	for _, kind := range []csi.PluginCapability_Service_Type{csi.PluginCapability_Service_CONTROLLER_SERVICE, csi.PluginCapability_Service_VOLUME_ACCESSIBILITY_CONSTRAINTS} {
		service := &csi.PluginCapability_Service_{Service: &csi.PluginCapability_Service{Type: kind}}
		response.Capabilities = append(response.Capabilities, &csi.PluginCapability{Type: service})
	}
	return response, nil
}

func (d *driver) ControllerGetCapabilities(context.Context, *csi.ControllerGetCapabilitiesRequest) (*csi.ControllerGetCapabilitiesResponse, error) {
	response := &csi.ControllerGetCapabilitiesResponse{}
	for _, kind := range []csi.ControllerServiceCapability_RPC_Type{csi.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME, csi.ControllerServiceCapability_RPC_GET_CAPACITY} {
		rpc := &csi.ControllerServiceCapability_Rpc{Rpc: &csi.ControllerServiceCapability_RPC{Type: kind}}
		response.Capabilities = append(response.Capabilities, &csi.ControllerServiceCapability{Type: rpc})
	}
	return response, nil
}

func (d *driver) CreateVolume(_ context.Context, r *csi.CreateVolumeRequest) (*csi.CreateVolumeResponse, error) {
	volume := &csi.Volume{VolumeId: r.Name, CapacityBytes: r.CapacityRange.RequiredBytes, AccessibleTopology: []*csi.Topology{d.topology()}}
	return &csi.CreateVolumeResponse{Volume: volume}, nil
}

func (d *driver) DeleteVolume(_ context.Context, r *csi.DeleteVolumeRequest) (*csi.DeleteVolumeResponse, error) {
	return &csi.DeleteVolumeResponse{}, os.RemoveAll("/data/" + r.VolumeId)
}

// Only the node named "far" has space.
func (d *driver) GetCapacity(context.Context, *csi.GetCapacityRequest) (*csi.GetCapacityResponse, error) {
	return &csi.GetCapacityResponse{AvailableCapacity: map[string]int64{"far": 10 << 30}[d.node]}, nil
}

func (d *driver) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return &csi.NodeGetInfoResponse{NodeId: "id-" + d.node, MaxVolumesPerNode: d.maxVolumes, AccessibleTopology: d.topology()}, nil
}

func (d *driver) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	response := &csi.NodeGetCapabilitiesResponse{}
	for _, kind := range []csi.NodeServiceCapability_RPC_Type{csi.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME, csi.NodeServiceCapability_RPC_EXPAND_VOLUME, csi.NodeServiceCapability_RPC_GET_VOLUME_STATS} {
		rpc := &csi.NodeServiceCapability_Rpc{Rpc: &csi.NodeServiceCapability_RPC{Type: kind}}
		response.Capabilities = append(response.Capabilities, &csi.NodeServiceCapability{Type: rpc})
	}
	return response, nil
}

// report writes a request into the volume, where the test reads it through its pod.
func report(dir, file string, request any) error {
	text, _ := json.Marshal(request)
	return os.WriteFile(filepath.Join(dir, file), text, 0o644)
}

func (d *driver) NodeStageVolume(_ context.Context, r *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	if err := bind("/data/"+r.VolumeId, r.StagingTargetPath); err != nil {
		return nil, err
	}
	return &csi.NodeStageVolumeResponse{}, report(r.StagingTargetPath, "stage.json", r)
}

func (d *driver) NodePublishVolume(_ context.Context, r *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	source := r.StagingTargetPath
	if r.VolumeContext["csi.storage.k8s.io/ephemeral"] == "true" {
		source = "/data/" + r.VolumeId
	} else if !isMountPoint(source) {
		return nil, fmt.Errorf("%q is not staged", source)
	}
	if r.VolumeCapability.GetBlock() != nil {
		os.Remove(r.TargetPath)
		return &csi.NodePublishVolumeResponse{}, unix.Mknod(r.TargetPath, unix.S_IFBLK|0o600, int(unix.Mkdev(7, 250)))
	}
	// The kubelet must have created the parent directory.
	os.Mkdir(r.TargetPath, 0o750)
	if err := bind(source, r.TargetPath); err != nil {
		return nil, err
	}
	return &csi.NodePublishVolumeResponse{}, report(r.TargetPath, "publish.json", r)
}

func (d *driver) NodeExpandVolume(_ context.Context, r *csi.NodeExpandVolumeRequest) (*csi.NodeExpandVolumeResponse, error) {
	return &csi.NodeExpandVolumeResponse{CapacityBytes: r.CapacityRange.RequiredBytes}, report(r.VolumePath, "expand.json", r)
}

func (d *driver) NodeGetVolumeStats(_ context.Context, r *csi.NodeGetVolumeStatsRequest) (*csi.NodeGetVolumeStatsResponse, error) {
	if !isMountPoint(r.VolumePath) {
		return nil, fmt.Errorf("%q is not published", r.VolumePath)
	}
	return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{
		{Unit: csi.VolumeUsage_BYTES, Total: 1000, Used: 700, Available: 200},
		{Unit: csi.VolumeUsage_INODES, Total: 10, Used: 6, Available: 4},
	}}, nil
}

func (d *driver) NodeUnpublishVolume(_ context.Context, r *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	defer os.Remove(r.TargetPath)
	return &csi.NodeUnpublishVolumeResponse{}, unmount(r.TargetPath)
}

func (d *driver) NodeUnstageVolume(_ context.Context, r *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	targets, _ := filepath.Glob("/var/lib/kubelet/pods/*/volumes/kubernetes.io~csi/" + r.VolumeId + "/mount")
	if len(targets) > 0 {
		log.Fatalf("%s is still published at %v", r.VolumeId, targets)
	}
	return &csi.NodeUnstageVolumeResponse{}, unmount(r.StagingTargetPath)
}
