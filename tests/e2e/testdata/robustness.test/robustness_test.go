// Runs the traffic of etcd's robustness tests against three members while their leader is killed and restarted, and
// passes the result to etcd's validation. It takes the flags of etcd's e2e framework, such as -bin-dir.
package robustness

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"
	"golang.org/x/sync/errgroup"

	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

func TestMain(m *testing.M) {
	e2e.InitFlags()
	m.Run()
}

func TestRobustness(t *testing.T) {
	for name, load := range map[string]traffic.Traffic{
		"EtcdPut":                traffic.EtcdPut,
		"EtcdPutDeleteLease":     traffic.EtcdPutDeleteLease,
		"Kubernetes":             traffic.Kubernetes,
		"KubernetesCreateDelete": traffic.KubernetesCreateDelete,
	} {
		t.Run(name, func(t *testing.T) {
			log := zaptest.NewLogger(t, zaptest.Level(zap.WarnLevel))
			reports := record(t, log, load)
			persisted := persistedRequests(t, reports)
			judge := func() validate.RobustnessResult {
				config := validate.Config{ExpectRevisionUnique: load.ExpectUniqueRevision()}
				return validate.ValidateAndReturnVisualize(log, config, reports, persisted, 5*time.Minute)
			}
			result := judge()
			require.NoError(t, result.Error())
			// A check that was skipped is no error.
			for _, check := range []validate.Result{result.Linearization.Result, result.Watch, result.Serializable} {
				require.Equal(t, validate.Success, check.Status)
			}
			dropEvent(t, reports)
			require.Equal(t, validate.Failure, judge().Watch.Status, "a lost event went unnoticed")
		})
	}
}

// record returns what the clients and the watches on each member saw.
func record(t *testing.T, log *zap.Logger, load traffic.Traffic) []report.ClientReport {
	ctx := t.Context()
	cluster, err := e2e.NewEtcdProcessCluster(ctx, t, e2e.WithSnapshotCount(100))
	require.NoError(t, err)
	defer cluster.Close()
	leader := cluster.Procs[cluster.WaitLeader(t)]

	start, ids := time.Now(), identity.NewIDProvider()
	clients, watchers := client.NewSet(ids, start), client.NewSet(ids, start)
	defer clients.Close()
	defer watchers.Close()
	injected, lastRevision := make(chan report.FailpointInjection, 1), make(chan int64, 1)
	var background errgroup.Group
	background.Go(func() error {
		defer close(injected)
		time.Sleep(3 * time.Second)
		from := time.Since(start)
		if err := leader.Kill(); err != nil {
			return err
		}
		// The error only reports the signal.
		_ = leader.Wait(ctx)
		time.Sleep(time.Second)
		if err := leader.Start(ctx); err != nil {
			return err
		}
		until := time.Since(start)
		time.Sleep(3 * time.Second)
		injected <- report.FailpointInjection{Start: from, End: until, Name: "kill"}
		return nil
	})
	background.Go(func() error {
		return client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: log, Endpoints: cluster.EndpointsGRPC(), MaxRevisionChan: lastRevision, ClientSet: watchers,
		})
	})
	profile := traffic.Profile{
		KeyValue: &traffic.KeyValueMedium, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault,
	}
	lastRevision <- report.OperationsMaxRevision(traffic.SimulateTraffic(ctx, t, log, cluster, profile, load, injected, clients))
	require.NoError(t, background.Wait())
	require.NoError(t, client.CheckEndOfTestHashKV(ctx, cluster))
	return slices.Concat(clients.Reports(), watchers.Reports())
}

// persistedRequests returns one transaction for each revision, in place of the requests that etcd reads from its WAL.
//
// An acknowledged transaction stands for itself, so the watches are checked against what the clients were told. Only
// the revisions of requests without a response, and of revoked leases, are taken from a watch on all keys.
func persistedRequests(t *testing.T, reports []report.ClientReport) (requests []model.EtcdRequest) {
	revisions := map[int64][]model.EtcdOperation{}
	for _, recorded := range reports {
		for _, watch := range recorded.Watch {
			if watch.Request.Key == "" && watch.Request.WithPrefix {
				for revision, writes := range watchedWrites(watch) {
					revisions[revision] = writes
				}
			}
		}
	}
	var compactions []model.EtcdRequest
	for _, recorded := range reports {
		for _, operation := range recorded.KeyValue {
			request, response := operation.Input.(model.EtcdRequest), operation.Output.(model.MaybeEtcdResponse)
			if request.Type == model.Compact && response.Error != "" {
				// It may have taken effect, and the validation would otherwise assume that it has not.
				compactions = append(compactions, request)
			}
			if request.Type == model.Txn && response.Error == "" && response.Txn != nil {
				if writes := acknowledgedWrites(request.Txn, response.Txn); len(writes) > 0 {
					revisions[response.Revision] = writes
				}
			}
		}
	}
	for revision := int64(2); len(requests) < len(revisions); revision++ {
		require.NotEmpty(t, revisions[revision], "no client and no watch saw revision %d", revision)
		txn := &model.TxnRequest{OperationsOnSuccess: revisions[revision]}
		requests = append(requests, model.EtcdRequest{Type: model.Txn, Txn: txn})
	}
	return append(requests, compactions...)
}

func watchedWrites(watch model.WatchOperation) map[int64][]model.EtcdOperation {
	revisions := map[int64][]model.EtcdOperation{}
	for _, response := range watch.Responses {
		for _, event := range response.Events {
			write := model.EtcdOperation{Type: model.DeleteOperation, Delete: model.DeleteOptions{Key: event.Key}}
			if event.Type == model.PutOperation {
				write = put(event.Key, event.Value)
			}
			revisions[event.Revision] = append(revisions[event.Revision], write)
		}
	}
	return revisions
}

func acknowledgedWrites(request *model.TxnRequest, response *model.TxnResponse) (writes []model.EtcdOperation) {
	operations := request.OperationsOnSuccess
	if response.Failure {
		operations = request.OperationsOnFailure
	}
	for i, operation := range operations {
		switch {
		case operation.Type == model.PutOperation:
			writes = append(writes, put(operation.Put.Key, operation.Put.Value))
		case operation.Type == model.DeleteOperation && response.Results[i].Deleted > 0:
			writes = append(writes, operation)
		}
	}
	return writes
}

// put has no lease, because the replay sees a revocation as the deletes that it caused.
func put(key string, value model.ValueOrHash) model.EtcdOperation {
	return model.EtcdOperation{Type: model.PutOperation, Put: model.PutOptions{Key: key, Value: value}}
}

// dropEvent removes a response with events from the middle of a long watch.
func dropEvent(t *testing.T, reports []report.ClientReport) {
	for _, recorded := range reports {
		for _, watch := range recorded.Watch {
			var withEvents []int
			for i, response := range watch.Responses {
				if len(response.Events) > 0 {
					withEvents = append(withEvents, i)
				}
			}
			if len(withEvents) >= 3 {
				watch.Responses[withEvents[1]].Events = nil
				return
			}
		}
	}
	t.Fatal("no watch had three responses with events")
}
