package main

import (
	"context"
	"errors"
	"os"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"golang.org/x/sys/unix"
)

func (d *driver) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	return &csi.NodeGetInfoResponse{NodeId: d.node, MaxVolumesPerNode: d.limit, AccessibleTopology: d.topology()}, nil
}

func (d *driver) NodeGetCapabilities(context.Context, *csi.NodeGetCapabilitiesRequest) (*csi.NodeGetCapabilitiesResponse, error) {
	offer := func(kind csi.NodeServiceCapability_RPC_Type) *csi.NodeServiceCapability {
		return &csi.NodeServiceCapability{Type: &csi.NodeServiceCapability_Rpc{Rpc: &csi.NodeServiceCapability_RPC{Type: kind}}}
	}
	return &csi.NodeGetCapabilitiesResponse{Capabilities: []*csi.NodeServiceCapability{
		offer(csi.NodeServiceCapability_RPC_STAGE_UNSTAGE_VOLUME),
		offer(csi.NodeServiceCapability_RPC_EXPAND_VOLUME),
		offer(csi.NodeServiceCapability_RPC_GET_VOLUME_STATS),
		offer(csi.NodeServiceCapability_RPC_SINGLE_NODE_MULTI_WRITER),
	}}, nil
}

func (d *driver) NodeStageVolume(_ context.Context, r *csi.NodeStageVolumeRequest) (*csi.NodeStageVolumeResponse, error) {
	v := d.volumes[r.VolumeId]
	if v == nil {
		return nil, errNoVolume
	}
	if d.attaches && !v.isAttached {
		return nil, outOfOrder("not attached")
	}
	v.isStaged = true
	return &csi.NodeStageVolumeResponse{}, nil
}

func (d *driver) NodeUnstageVolume(_ context.Context, r *csi.NodeUnstageVolumeRequest) (*csi.NodeUnstageVolumeResponse, error) {
	v := d.volumes[r.VolumeId]
	if v == nil {
		return nil, errNoVolume
	}
	if len(v.targets) > 0 {
		return nil, outOfOrder("published")
	}
	v.isStaged = false
	return &csi.NodeUnstageVolumeResponse{}, nil
}

func (d *driver) NodePublishVolume(_ context.Context, r *csi.NodePublishVolumeRequest) (*csi.NodePublishVolumeResponse, error) {
	if r.VolumeContext["csi.storage.k8s.io/ephemeral"] == "true" && d.volumes[r.VolumeId] == nil {
		if err := d.create(r.VolumeId, 0, r.VolumeCapability); err != nil {
			return nil, err
		}
		d.volumes[r.VolumeId].isInline = true
	}
	v := d.volumes[r.VolumeId]
	switch {
	case v == nil:
		return nil, errNoVolume
	case !v.isInline && !v.isStaged:
		return nil, outOfOrder("not staged")
	case v.targets[r.TargetPath]:
		return &csi.NodePublishVolumeResponse{}, nil
	}
	// The mount fails if these have.
	source := v.path
	if v.device != nil {
		source = v.device.Name()
		os.WriteFile(r.TargetPath, nil, 0o600)
	} else {
		os.Mkdir(r.TargetPath, 0o750)
	}
	err := unix.Mount(source, r.TargetPath, "", unix.MS_BIND, "")
	if err == nil {
		v.targets[r.TargetPath] = true
	}
	return &csi.NodePublishVolumeResponse{}, err
}

func (d *driver) NodeUnpublishVolume(_ context.Context, r *csi.NodeUnpublishVolumeRequest) (*csi.NodeUnpublishVolumeResponse, error) {
	v := d.volumes[r.VolumeId]
	if v == nil {
		return nil, errNoVolume
	}
	if v.targets[r.TargetPath] {
		if err := unix.Unmount(r.TargetPath, 0); err != nil {
			return nil, err
		}
	}
	delete(v.targets, r.TargetPath)
	err := os.RemoveAll(r.TargetPath)
	if v.isInline {
		delete(d.volumes, r.VolumeId)
		err = errors.Join(err, os.RemoveAll(v.path))
	}
	return &csi.NodeUnpublishVolumeResponse{}, err
}

func (d *driver) NodeExpandVolume(_ context.Context, r *csi.NodeExpandVolumeRequest) (*csi.NodeExpandVolumeResponse, error) {
	if v := d.volumes[r.VolumeId]; v == nil || !v.isStaged {
		return nil, outOfOrder("not staged")
	}
	return &csi.NodeExpandVolumeResponse{}, nil
}

func (d *driver) NodeGetVolumeStats(_ context.Context, r *csi.NodeGetVolumeStatsRequest) (*csi.NodeGetVolumeStatsResponse, error) {
	var stat unix.Statfs_t
	err := unix.Statfs(r.VolumePath, &stat)
	bytes := func(blocks uint64) int64 { return int64(blocks) * stat.Bsize }
	return &csi.NodeGetVolumeStatsResponse{Usage: []*csi.VolumeUsage{
		{Unit: csi.VolumeUsage_BYTES, Total: bytes(stat.Blocks), Used: bytes(stat.Blocks - stat.Bfree), Available: bytes(stat.Bavail)},
		{Unit: csi.VolumeUsage_INODES, Total: int64(stat.Files), Used: int64(stat.Files - stat.Ffree), Available: int64(stat.Ffree)},
	}}, err
}
