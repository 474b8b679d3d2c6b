// An operator as kubebuilder lays one out, on unmodified controller-runtime: leader election, a conversion
// webhook, a defaulting webhook, a finalizer, and a ConfigMap for each Widget.
package main

import (
	"context"
	"log"
	"strconv"

	"github.com/go-logr/logr/funcr"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes/scheme"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
)

const finalizer = "operator.example.com/cleanup"

type defaulter struct{}

func (defaulter) Default(_ context.Context, widget *Widget) error {
	if widget.Spec.Color == "" {
		widget.Spec.Color = "blue"
	}
	return nil
}

type reconciler struct{ client.Client }

func (r reconciler) Reconcile(ctx context.Context, request ctrl.Request) (done ctrl.Result, err error) {
	var widget Widget
	if err := r.Get(ctx, request.NamespacedName, &widget); err != nil {
		return done, client.IgnoreNotFound(err)
	}
	if widget.DeletionTimestamp != nil {
		controllerutil.RemoveFinalizer(&widget, finalizer)
		return done, client.IgnoreNotFound(r.Update(ctx, &widget))
	}
	if controllerutil.AddFinalizer(&widget, finalizer) {
		return done, r.Update(ctx, &widget)
	}
	owned := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Namespace: widget.Namespace, Name: widget.Name}}
	_, err = controllerutil.CreateOrUpdate(ctx, r, owned, func() error {
		owned.Data = map[string]string{"size": strconv.Itoa(widget.Spec.Size), "color": widget.Spec.Color}
		return controllerutil.SetControllerReference(&widget, owned, r.Scheme())
	})
	if err != nil {
		return done, err
	}
	widget.Status.ObservedGeneration = widget.Generation
	return done, r.Status().Update(ctx, &widget)
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctrl.SetLogger(funcr.New(func(prefix, fields string) { log.Println(prefix, fields) }, funcr.Options{}))
	addWidgets(scheme.Scheme)
	manager, err := ctrl.NewManager(ctrl.GetConfigOrDie(), ctrl.Options{LeaderElection: true, LeaderElectionID: "widgets"})
	must(err)
	must(ctrl.NewWebhookManagedBy(manager, &Widget{}).WithDefaulter(defaulter{}).Complete())
	must(ctrl.NewControllerManagedBy(manager).For(&Widget{}).Owns(&corev1.ConfigMap{}).Complete(reconciler{manager.GetClient()}))
	must(manager.Start(ctrl.SetupSignalHandler()))
}
