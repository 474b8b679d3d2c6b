// Starts and stops envtest alternately on two directories of assets, and prints a Markdown table.
//
//	envtest-bench RUNS UPSTREAM_ASSETS XEBEC_ASSETS
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

var rows = []string{"`Start`, ms", "resident memory, MiB", "of that anonymous, MiB", "`Stop`, ms"}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// childrenMiB sums a field of /proc/PID/status over the children of this process.
func childrenMiB(field string) (sum float64) {
	for _, path := range must(filepath.Glob("/proc/[0-9]*/status")) {
		// Another process may have ended since.
		status, _ := os.ReadFile(path)
		if strings.Contains(string(status), fmt.Sprintf("\nPPid:\t%d\n", os.Getpid())) {
			_, rest, _ := strings.Cut(string(status), field+":")
			sum += must(strconv.ParseFloat(strings.Fields(rest)[0], 64)) / 1024
		}
	}
	return sum
}

// measure returns a value for each of the rows.
func measure(assets string) []float64 {
	check(os.Setenv("KUBEBUILDER_ASSETS", assets))
	env := &envtest.Environment{}
	began := time.Now()
	config := must(env.Start())
	start := time.Since(began)

	// Memory is read after some use, so that what a server loads on demand counts too.
	client := must(kubernetes.NewForConfig(config))
	must(client.Discovery().ServerPreferredResources())
	for range 100 {
		object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{GenerateName: "bench-"}}
		must(client.CoreV1().ConfigMaps("default").Create(context.Background(), object, metav1.CreateOptions{}))
	}
	resident, anonymous := childrenMiB("VmRSS"), childrenMiB("RssAnon")

	began = time.Now()
	check(env.Stop())
	return []float64{start.Seconds() * 1000, resident, anonymous, time.Since(began).Seconds() * 1000}
}

func summarize(runs [][]float64, row int) (median float64, cell string) {
	var values []float64
	for _, run := range runs {
		values = append(values, run[row])
	}
	slices.Sort(values)
	median = values[len(values)/2]
	return median, fmt.Sprintf("%.0f (%.0f to %.0f)", median, values[0], values[len(values)-1])
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: envtest-bench RUNS UPSTREAM_ASSETS XEBEC_ASSETS")
	}
	var upstream, xebec [][]float64
	for range must(strconv.Atoi(os.Args[1])) {
		upstream = append(upstream, measure(os.Args[2]))
		xebec = append(xebec, measure(os.Args[3]))
	}
	fmt.Printf("| median (range) of %d | kube-apiserver and etcd | Xebec | ratio |\n|---|---|---|---|\n", len(xebec))
	for row, name := range rows {
		theirs, theirCell := summarize(upstream, row)
		ours, ourCell := summarize(xebec, row)
		fmt.Printf("| %s | %s | %s | %.1f |\n", name, theirCell, ourCell, theirs/ours)
	}
}
