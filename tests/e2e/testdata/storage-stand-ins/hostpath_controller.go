package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"
)

var errNoVolume = status.Error(codes.NotFound, "no such volume")

func outOfOrder(state string) error {
	return status.Error(codes.FailedPrecondition, "the volume is "+state)
}

func (d *driver) ControllerGetCapabilities(context.Context, *csi.ControllerGetCapabilitiesRequest) (*csi.ControllerGetCapabilitiesResponse, error) {
	kinds := []csi.ControllerServiceCapability_RPC_Type{
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_VOLUME,
		csi.ControllerServiceCapability_RPC_CREATE_DELETE_SNAPSHOT,
		csi.ControllerServiceCapability_RPC_LIST_SNAPSHOTS,
		csi.ControllerServiceCapability_RPC_CLONE_VOLUME,
		csi.ControllerServiceCapability_RPC_EXPAND_VOLUME,
		csi.ControllerServiceCapability_RPC_MODIFY_VOLUME,
		csi.ControllerServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER,
	}
	if d.attaches {
		kinds = append(kinds, csi.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME)
	}
	response := &csi.ControllerGetCapabilitiesResponse{}
	for _, kind := range kinds {
		rpc := &csi.ControllerServiceCapability_Rpc{Rpc: &csi.ControllerServiceCapability_RPC{Type: kind}}
		response.Capabilities = append(response.Capabilities, &csi.ControllerServiceCapability{Type: rpc})
	}
	return response, nil
}

// copy copies a volume or a snapshot.
func (d *driver) copy(from, to string) error {
	if source := d.volumes[from]; source != nil && source.device != nil {
		source.device.Sync()
	}
	output, err := exec.Command("cp", "-aT", filepath.Join(d.dir, from), filepath.Join(d.dir, to)).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%w: %s", err, output)
	}
	return nil
}

func (d *driver) create(id string, bytes int64, capability *csi.VolumeCapability) (err error) {
	v := &volume{Path: filepath.Join(d.dir, id), Bytes: bytes, Targets: map[string]bool{}}
	if capability.GetBlock() != nil {
		v.device, err = attachLoopDevice(v.Path, bytes)
	} else {
		err = os.MkdirAll(v.Path, 0o777)
	}
	if err == nil {
		d.volumes[id] = v
	}
	return err
}

// attachLoopDevice fails if another process takes the free device first. The provisioner then tries again.
func attachLoopDevice(path string, bytes int64) (*os.File, error) {
	file, control := must(os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)), must(os.Open("/dev/loop-control"))
	defer file.Close()
	defer control.Close()
	number := must(unix.IoctlRetInt(int(control.Fd()), unix.LOOP_CTL_GET_FREE))
	device, err := os.OpenFile(fmt.Sprint("/dev/loop", number), os.O_RDWR, 0)
	if err = errors.Join(err, file.Truncate(bytes)); err != nil {
		return nil, err
	}
	config := unix.LoopConfig{Fd: uint32(file.Fd()), Info: unix.LoopInfo64{Flags: unix.LO_FLAGS_AUTOCLEAR}}
	if err := unix.IoctlLoopConfigure(int(device.Fd()), &config); err != nil {
		return nil, errors.Join(err, device.Close())
	}
	return device, nil
}

func (d *driver) CreateVolume(_ context.Context, r *csi.CreateVolumeRequest) (*csi.CreateVolumeResponse, error) {
	source, bytes := r.VolumeContentSource, r.CapacityRange.GetRequiredBytes()
	response := &csi.CreateVolumeResponse{Volume: &csi.Volume{
		VolumeId: r.Name, CapacityBytes: bytes, ContentSource: source, AccessibleTopology: []*csi.Topology{d.topology()},
	}}
	if d.volumes[r.Name] != nil {
		return response, nil
	}
	if source != nil {
		if err := d.copy(cmp.Or(source.GetSnapshot().GetSnapshotId(), source.GetVolume().GetVolumeId()), r.Name); err != nil {
			return nil, err
		}
	}
	return response, d.create(r.Name, bytes, r.VolumeCapabilities[0])
}

func (d *driver) DeleteVolume(_ context.Context, r *csi.DeleteVolumeRequest) (*csi.DeleteVolumeResponse, error) {
	v := d.volumes[r.VolumeId]
	if v == nil {
		return &csi.DeleteVolumeResponse{}, nil
	}
	if v.IsAttached || v.IsStaged {
		return nil, outOfOrder("in use")
	}
	v.device.Close()
	delete(d.volumes, r.VolumeId)
	return &csi.DeleteVolumeResponse{}, os.RemoveAll(v.Path)
}

func (d *driver) ControllerPublishVolume(_ context.Context, r *csi.ControllerPublishVolumeRequest) (*csi.ControllerPublishVolumeResponse, error) {
	v := d.volumes[r.VolumeId]
	if v == nil {
		return nil, errNoVolume
	}
	v.IsAttached = true
	return &csi.ControllerPublishVolumeResponse{}, nil
}

func (d *driver) ControllerUnpublishVolume(_ context.Context, r *csi.ControllerUnpublishVolumeRequest) (*csi.ControllerUnpublishVolumeResponse, error) {
	if v := d.volumes[r.VolumeId]; v != nil {
		if v.IsStaged && d.checksLifecycle {
			return nil, outOfOrder("staged")
		}
		v.IsAttached = false
	}
	return &csi.ControllerUnpublishVolumeResponse{}, nil
}

func (d *driver) ControllerExpandVolume(_ context.Context, r *csi.ControllerExpandVolumeRequest) (*csi.ControllerExpandVolumeResponse, error) {
	v := d.volumes[r.VolumeId]
	if v == nil {
		return nil, errNoVolume
	}
	// A test asks for an absurd size, in order to recover from the failure.
	if r.CapacityRange.RequiredBytes > 1<<40 {
		return nil, status.Error(codes.OutOfRange, "a volume has at most 1 TiB")
	}
	v.Bytes = r.CapacityRange.RequiredBytes
	return &csi.ControllerExpandVolumeResponse{CapacityBytes: v.Bytes, NodeExpansionRequired: true}, nil
}

func (d *driver) ControllerModifyVolume(_ context.Context, r *csi.ControllerModifyVolumeRequest) (*csi.ControllerModifyVolumeResponse, error) {
	for name := range r.MutableParameters {
		if name != d.mutableParameter {
			return nil, status.Error(codes.InvalidArgument, "unknown parameter "+name)
		}
	}
	return &csi.ControllerModifyVolumeResponse{}, nil
}

func (d *driver) CreateSnapshot(_ context.Context, r *csi.CreateSnapshotRequest) (*csi.CreateSnapshotResponse, error) {
	if d.snapshots[r.Name] == nil {
		v := d.volumes[r.SourceVolumeId]
		if v == nil {
			return nil, errNoVolume
		}
		if err := d.copy(r.SourceVolumeId, r.Name); err != nil {
			return nil, err
		}
		d.snapshots[r.Name] = &csi.Snapshot{SnapshotId: r.Name, SourceVolumeId: r.SourceVolumeId, SizeBytes: v.Bytes, CreationTime: timestamppb.Now(), ReadyToUse: true}
	}
	return &csi.CreateSnapshotResponse{Snapshot: d.snapshots[r.Name]}, nil
}

// The snapshotter only ever asks for one.
func (d *driver) ListSnapshots(_ context.Context, r *csi.ListSnapshotsRequest) (*csi.ListSnapshotsResponse, error) {
	if snapshot := d.snapshots[r.SnapshotId]; snapshot != nil {
		return &csi.ListSnapshotsResponse{Entries: []*csi.ListSnapshotsResponse_Entry{{Snapshot: snapshot}}}, nil
	}
	return &csi.ListSnapshotsResponse{}, nil
}

func (d *driver) DeleteSnapshot(_ context.Context, r *csi.DeleteSnapshotRequest) (*csi.DeleteSnapshotResponse, error) {
	if d.snapshots[r.SnapshotId] == nil {
		return &csi.DeleteSnapshotResponse{}, nil
	}
	delete(d.snapshots, r.SnapshotId)
	return &csi.DeleteSnapshotResponse{}, os.RemoveAll(filepath.Join(d.dir, r.SnapshotId))
}
