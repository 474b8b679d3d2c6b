package main

import (
	"context"
	"errors"
	"flag"
	"log"
	"net/http"
	"slices"
	"time"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	core "k8s.io/api/core/v1"
	storage "k8s.io/api/storage/v1"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

var csiAddress = flag.String("csi-address", "", "the driver's socket")

// connect waits for the driver, and returns a connection and the driver's name.
func connect() (*grpc.ClientConn, string) {
	retry := backoff.Config{BaseDelay: time.Second / 2, Multiplier: 1, MaxDelay: time.Second}
	connection := must(grpc.NewClient("unix://"+*csiAddress,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: retry, MinConnectTimeout: time.Minute})))
	info := must(csi.NewIdentityClient(connection).GetPluginInfo(running, &csi.GetPluginInfoRequest{}, grpc.WaitForReady(true)))
	return connection, info.Name
}

func serveHealth(address string) {
	log.Fatal(http.ListenAndServe(address, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})))
}

func livenessProbe() {
	port := flag.String("health-port", "", "the port of /healthz")
	parseFlags()
	serveHealth(":" + *port)
}

type registrationServer struct {
	registration.UnimplementedRegistrationServer
	name, endpoint string
}

func (s *registrationServer) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{Type: registration.CSIPlugin, Name: s.name, Endpoint: s.endpoint, SupportedVersions: []string{"1.0.0"}}, nil
}

func (s *registrationServer) NotifyRegistrationStatus(_ context.Context, outcome *registration.RegistrationStatus) (*registration.RegistrationStatusResponse, error) {
	if !outcome.PluginRegistered {
		log.Fatal(outcome.Error)
	}
	return &registration.RegistrationStatusResponse{}, nil
}

func registrar() {
	endpoint := flag.String("kubelet-registration-path", "", "the driver's socket on the host")
	health := flag.String("http-endpoint", "", "the address of /healthz")
	parseFlags("timeout")
	go serveHealth(*health)
	connection, name := connect()
	connection.Close()
	server := grpc.NewServer()
	registration.RegisterRegistrationServer(server, &registrationServer{name: name, endpoint: *endpoint})
	log.Print(server.Serve(listen("/registration/" + name + "-reg.sock")))
}

func attacher() {
	parseFlags("feature-gates", "timeout")
	connection, name := connect()
	controller := csi.NewControllerClient(connection)
	offers := must(controller.ControllerGetCapabilities(running, &csi.ControllerGetCapabilitiesRequest{})).Capabilities
	attaches := slices.ContainsFunc(offers, func(offer *csi.ControllerServiceCapability) bool {
		return offer.GetRpc().GetType() == csi.ControllerServiceCapability_RPC_PUBLISH_UNPUBLISH_VOLUME
	})
	// By attachment, because the PersistentVolume may be gone when it is detached.
	published := map[string]*csi.ControllerPublishVolumeRequest{}
	const collection = "/apis/storage.k8s.io/v1/volumeattachments"
	reconcile(collection, func(attachment *storage.VolumeAttachment) error {
		path := collection + "/" + attachment.Name
		setFinalizers := func(names ...string) error {
			return api("PATCH", path, object{"metadata": object{"finalizers": names}}, nil)
		}
		report := func(status object) error { return api("PATCH", path+"/status", object{"status": status}, nil) }
		switch {
		case attachment.Spec.Attacher != name:
			return nil
		case attachment.DeletionTimestamp != nil:
			if earlier := published[attachment.Name]; earlier != nil {
				request := &csi.ControllerUnpublishVolumeRequest{VolumeId: earlier.VolumeId, NodeId: earlier.NodeId}
				if _, err := controller.ControllerUnpublishVolume(running, request); err != nil {
					return err
				}
			}
			delete(published, attachment.Name)
			return setFinalizers()
		case attachment.Status.Attached:
			return nil
		case !attaches:
			return report(object{"attached": true})
		}
		request, err := publishRequest(attachment.Spec)
		if err = errors.Join(err, setFinalizers("example.com/attacher")); err != nil {
			return err
		}
		published[attachment.Name] = request
		response, err := controller.ControllerPublishVolume(running, request)
		if err != nil {
			return report(object{"attachError": object{"message": err.Error(), "errorCode": int32(status.Code(err))}})
		}
		return report(object{"attached": true, "attachmentMetadata": response.PublishContext, "attachError": nil})
	})
}

func publishRequest(spec storage.VolumeAttachmentSpec) (*csi.ControllerPublishVolumeRequest, error) {
	var volume core.PersistentVolume
	var node storage.CSINode
	err := errors.Join(
		api("GET", volumesPath+*spec.Source.PersistentVolumeName, nil, &volume),
		api("GET", "/apis/storage.k8s.io/v1/csinodes/"+spec.NodeName, nil, &node))
	if err != nil {
		return nil, err
	}
	capability := &csi.VolumeCapability{
		AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{}},
		AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
	}
	for _, driver := range node.Spec.Drivers {
		if driver.Name == spec.Attacher {
			return &csi.ControllerPublishVolumeRequest{VolumeId: volume.Spec.CSI.VolumeHandle, NodeId: driver.NodeID, VolumeCapability: capability}, nil
		}
	}
	return nil, errors.New("the driver is not in CSINode " + spec.NodeName)
}
