package main

import (
	"errors"
	"flag"
	"log"
	"os"
	"os/exec"
	"strings"

	core "k8s.io/api/core/v1"
	storage "k8s.io/api/storage/v1"
)

const allClaims = "/api/v1/persistentvolumeclaims"

func reference(claim *core.PersistentVolumeClaim) object {
	return object{"namespace": claim.Namespace, "name": claim.Name, "uid": claim.UID}
}

// nfsProvisioner serves /export, and gives each claim a directory there.
func nfsProvisioner() {
	name := flag.String("provisioner", "", "the name in StorageClasses")
	parseFlags("grace-period")
	server := exec.Command("/serve-nfs", "/export", "/export")
	server.Stdout, server.Stderr = os.Stdout, os.Stderr
	go func() { log.Fatal("the NFS server has stopped: ", server.Run()) }()

	const provisionedBy = "pv.kubernetes.io/provisioned-by"
	volumes := strings.TrimSuffix(volumesPath, "/")
	go reconcile(volumes, func(volume *core.PersistentVolume) error {
		isDue := volume.Status.Phase == core.VolumeReleased && volume.Spec.PersistentVolumeReclaimPolicy == core.PersistentVolumeReclaimDelete
		if volume.Annotations[provisionedBy] != *name || !isDue {
			return nil
		}
		return api("DELETE", volumesPath+volume.Name, nil, nil)
	})
	reconcile(allClaims, func(claim *core.PersistentVolumeClaim) error {
		if claim.Annotations["volume.kubernetes.io/storage-provisioner"] != *name || claim.Spec.VolumeName != "" {
			return nil
		}
		volume := "pvc-" + string(claim.UID)
		if *claim.Spec.VolumeMode == core.PersistentVolumeBlock {
			involved := reference(claim)
			involved["kind"] = "PersistentVolumeClaim"
			event := object{"metadata": object{"name": volume}, "involvedObject": involved, "reason": "ProvisioningFailed"}
			return api("POST", "/api/v1/namespaces/"+claim.Namespace+"/events", event, nil)
		}
		var class storage.StorageClass
		err := api("GET", "/apis/storage.k8s.io/v1/storageclasses/"+*claim.Spec.StorageClassName, nil, &class)
		if err = errors.Join(err, os.MkdirAll("/export/"+volume, 0o777)); err != nil {
			return err
		}
		if class.MountOptions == nil {
			class.MountOptions = strings.Fields(class.Parameters["mountOptions"])
		}
		return api("POST", volumes, object{
			"metadata": object{"name": volume, "annotations": object{provisionedBy: *name}},
			"spec": object{
				"nfs":      object{"server": os.Getenv("POD_IP"), "path": "/export/" + volume},
				"claimRef": reference(claim), "capacity": claim.Spec.Resources.Requests, "accessModes": claim.Spec.AccessModes,
				"storageClassName": class.Name, "mountOptions": class.MountOptions, "persistentVolumeReclaimPolicy": class.ReclaimPolicy,
			},
		}, nil)
	})
}

// populator fills a temporary claim for each claim whose source is a Hello, and then hands over the volume (KEP-1495).
func populator() {
	namespace := flag.String("namespace", "", "where the temporary claims and their pods are")
	image := flag.String("image-name", "", "an image with a shell")
	parseFlags("mode", "http-endpoint")
	claims, pods := "/api/v1/namespaces/"+*namespace+"/persistentvolumeclaims", "/api/v1/namespaces/"+*namespace+"/pods"
	reconcile(allClaims, func(claim *core.PersistentVolumeClaim) error {
		source, name := claim.Spec.DataSourceRef, "populate-"+string(claim.UID)
		if source == nil || source.Kind != "Hello" || claim.Spec.VolumeName != "" {
			return nil
		}
		var hello struct{ Spec map[string]string }
		if err := api("GET", "/apis/hello.example.com/v1alpha1/namespaces/"+claim.Namespace+"/hellos/"+source.Name, nil, &hello); err != nil {
			return err
		}
		claim.Spec.DataSource, claim.Spec.DataSourceRef = nil, nil
		writer := object{
			"restartPolicy": "Never",
			"volumes":       []object{{"name": "target", "persistentVolumeClaim": object{"claimName": name}}},
			"containers": []object{{
				"name": "write", "image": *image, "volumeMounts": []object{{"name": "target", "mountPath": "/target"}},
				"command": []string{"sh", "-c", `echo "$0" >"/target/$1"`, hello.Spec["fileContents"], hello.Spec["fileName"]},
			}},
		}
		var pod core.Pod
		var filled core.PersistentVolumeClaim
		err := errors.Join(
			api("POST", claims, object{"metadata": object{"name": name}, "spec": claim.Spec}, nil),
			api("POST", pods, object{"metadata": object{"name": name}, "spec": writer}, nil),
			api("GET", pods+"/"+name, nil, &pod),
			api("GET", claims+"/"+name, nil, &filled))
		if err != nil || pod.Status.Phase != core.PodSucceeded {
			return err
		}
		return api("PATCH", volumesPath+filled.Spec.VolumeName, object{"spec": object{"claimRef": reference(claim)}}, nil)
	})
}
