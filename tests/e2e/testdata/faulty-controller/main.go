// A controller for `xebec jepsen controller` to judge. It is correct, unless -bug names a kind of fault: then it makes a
// common mistake that stays hidden until that fault occurs.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	"slices"
	"strconv"
	"time"

	"github.com/go-logr/logr/funcr"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes/scheme"
	coordination "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
)

var (
	bug      = flag.String("bug", "", "lost-response, error, watch, gone, lag, kill or pause")
	identity = rand.Text()
)

type reconciler struct {
	client.Client
	live client.Reader
}

func (r reconciler) Reconcile(ctx context.Context, request ctrl.Request) (done ctrl.Result, err error) {
	pool := &Pool{}
	if err := r.Get(ctx, request.NamespacedName, pool); err != nil {
		return done, client.IgnoreNotFound(err)
	}
	if err := r.ensurePassword(ctx, pool); err != nil {
		return done, err
	}
	if err := r.scale(ctx, pool); err != nil {
		return done, err
	}
	ready := metav1.Condition{Type: "Ready", Status: "True", Reason: "Scaled", ObservedGeneration: pool.Generation}
	if !meta.SetStatusCondition(&pool.Status.Conditions, ready) && pool.Status.ManagedBy == identity {
		return done, nil
	}
	pool.Status.ManagedBy = identity
	return done, r.Status().Update(ctx, pool)
}

func (r reconciler) ensurePassword(ctx context.Context, pool *Pool) error {
	reader := r.live
	if *bug == "watch" { // Expects its own writes in the cache.
		reader = r.Client
	}
	var secrets corev1.SecretList
	err := reader.List(ctx, &secrets, client.MatchingLabels{"pool": string(pool.UID)})
	if *bug == "error" { // Takes any error to mean that there is none.
		err = nil
	}
	if err != nil || len(secrets.Items) > 0 {
		return err
	}
	secret := &corev1.Secret{StringData: map[string]string{"password": rand.Text()}}
	if slices.Contains([]string{"lost-response", "error", "watch"}, *bug) {
		// A fixed name would make these three mistakes harmless.
		secret.GenerateName = pool.Name + "-"
	} else {
		secret.Name = pool.Name
	}
	switch *bug {
	case "lost-response": // Assumes that a write that has failed had no effect.
		return insist(func() error { return r.create(ctx, pool, secret) })
	case "kill": // Needs two writes, but takes the first as proof of both.
		patch := client.RawPatch("application/merge-patch+json", fmt.Appendf(nil, `{"stringData":{"password":%q}}`, rand.Text()))
		secret.StringData = nil
		if err := insist(func() error { return client.IgnoreAlreadyExists(r.create(ctx, pool, secret)) }); err != nil {
			return err
		}
		return insist(func() error { return r.Patch(ctx, secret, patch) })
	}
	return r.create(ctx, pool, secret)
}

func (r reconciler) scale(ctx context.Context, pool *Pool) error {
	var members corev1.ConfigMapList
	if err := r.List(ctx, &members, client.MatchingLabels{"pool": string(pool.UID)}); err != nil {
		return err
	}
	exists := map[int]bool{}
	for _, member := range members.Items {
		index, err := strconv.Atoi(member.Data["index"])
		if err != nil {
			return err
		}
		exists[index] = true
		isSurplus := index >= pool.Spec.Size
		if *bug == "gone" { // Expects to see every size on the way down.
			isSurplus = index == pool.Spec.Size
		}
		if !isSurplus {
			continue
		}
		same := client.Preconditions{UID: &member.UID}
		if *bug == "lag" { // Deletes whatever has the name now.
			same.UID = nil
		}
		if err := r.Delete(ctx, &member, same); client.IgnoreNotFound(err) != nil {
			return err
		}
	}
	for index := range pool.Spec.Size {
		if exists[index] {
			continue
		}
		member := &corev1.ConfigMap{Data: map[string]string{"index": strconv.Itoa(index)}}
		member.Name = fmt.Sprintf("%s-%d", pool.Name, index)
		if err := r.create(ctx, pool, member); err != nil {
			return err
		}
	}
	return nil
}

// create gives the pool a child, unless the pool exists only in the cache: that would start a race with the garbage collector.
func (r reconciler) create(ctx context.Context, pool *Pool, child client.Object) error {
	var current Pool
	if err := r.live.Get(ctx, client.ObjectKeyFromObject(pool), &current); err != nil {
		return err
	}
	if current.UID != pool.UID {
		return fmt.Errorf("pool %s has been replaced", pool.Name)
	}
	child.SetNamespace(pool.Namespace)
	child.SetLabels(map[string]string{"pool": string(pool.UID)})
	if err := ctrl.SetControllerReference(pool, child, r.Scheme()); err != nil {
		return err
	}
	return r.Create(ctx, child)
}

func insist(write func() error) (err error) {
	for range 8 {
		if err = write(); err == nil {
			break
		}
	}
	return err
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	flag.Parse()
	ctrl.SetLogger(funcr.New(func(prefix, fields string) { log.Println(prefix, fields) }, funcr.Options{}))
	addPools(scheme.Scheme)
	config := ctrl.GetConfigOrDie()
	manager, err := ctrl.NewManager(config, ctrl.Options{Metrics: metrics.Options{BindAddress: "0"}})
	must(err)
	builder := ctrl.NewControllerManagedBy(manager).For(&Pool{}).Owns(&corev1.ConfigMap{}).Owns(&corev1.Secret{})
	must(builder.Complete(reconciler{manager.GetClient(), manager.GetAPIReader()}))
	leaderelection.RunOrDie(context.Background(), leaderelection.LeaderElectionConfig{
		Lock: &resourcelock.LeaseLock{
			LeaseMeta:  metav1.ObjectMeta{Namespace: "default", Name: "pools"},
			Client:     coordination.NewForConfigOrDie(config),
			LockConfig: resourcelock.ResourceLockConfig{Identity: identity},
		},
		// Each kill and pause waits for the Lease to expire.
		LeaseDuration: 3 * time.Second,
		RenewDeadline: 2 * time.Second,
		RetryPeriod:   500 * time.Millisecond,
		Callbacks: leaderelection.LeaderCallbacks{
			OnStartedLeading: func(context.Context) { must(manager.Start(context.Background())) },
			OnStoppedLeading: func() { log.Println("lost the Lease") },
		},
	})
	if *bug == "pause" { // Goes on without the Lease.
		select {}
	}
}
