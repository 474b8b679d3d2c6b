// Starts one of cert-manager's components: `webhook`, `cainjector` or `controller`. Its own commands are not published
// as Go modules. Only the webhook reads its flags, there is no leader election, and the issuers are CA and SelfSigned.
package main

import (
	"context"
	"log"
	"os"

	"github.com/cert-manager/cert-manager/internal/webhook"
	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	"github.com/cert-manager/cert-manager/pkg/controller"
	"github.com/cert-manager/cert-manager/pkg/controller/cainjector"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/ca"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/selfsigned"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/ca"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/selfsigned"
	"github.com/cert-manager/cert-manager/pkg/logs"
	"github.com/cert-manager/cert-manager/pkg/webhook/options"
	"github.com/spf13/pflag"
	corev1 "k8s.io/api/core/v1"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func runWebhook(ctx context.Context) {
	config := must(options.NewWebhookConfiguration())
	options.AddConfigFlags(pflag.CommandLine, config)
	pflag.Parse()
	check(must(webhook.NewCertManagerWebhookServer(logs.Log, *config)).Run(ctx))
}

func runInjector(ctx context.Context) {
	config := ctrl.GetConfigOrDie()
	config.UserAgent = "cert-manager-cainjector"
	// The injector watches only the metadata of Secrets, and does not retry a Secret that is not found. A cache of whole
	// Secrets would have a watch of its own, which can be behind.
	uncached := &client.CacheOptions{DisableFor: []client.Object{&corev1.Secret{}}}
	manager := must(ctrl.NewManager(config, ctrl.Options{Client: client.Options{Cache: uncached}}))
	check(certmanager.AddToScheme(manager.GetScheme()))
	kinds := map[string]bool{cainjector.MutatingWebhookConfigurationName: true, cainjector.ValidatingWebhookConfigurationName: true}
	check(cainjector.RegisterAllInjectors(ctx, manager, cainjector.SetupOptions{EnabledReconcilersFor: kinds}))
	check(manager.Start(ctx))
}

func runControllers(ctx context.Context) {
	factory := must(controller.NewContextFactory(ctx, controller.ContextOptions{}))
	for _, construct := range controller.Known() {
		one := must(construct(factory))
		go func() { check(one.Run(1, ctx)) }()
	}
	shared := must(factory.Build())
	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	<-ctx.Done()
}

func main() {
	ctrl.SetLogger(logs.Log)
	components := map[string]func(context.Context){"webhook": runWebhook, "cainjector": runInjector, "controller": runControllers}
	components[os.Args[1]](logs.NewContext(ctrl.SetupSignalHandler(), logs.Log))
}
