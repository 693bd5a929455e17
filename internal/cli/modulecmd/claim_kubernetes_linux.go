package modulecmd

import (
	"context"
	"log/slog"
	"time"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/kubernetes"
)

// kubernetesInterval is how often the Kubernetes agent polls muster for its workload claims (the
// records that Kubernetes uses a node), and Kubernetes for the pods of draining nodes.
const kubernetesInterval = 5 * time.Second

func runKubernetesAgent(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, o kubernetesOptions) error {
	cluster, err := kubernetes.Open(o.file, o.context)
	if err != nil {
		return err
	}
	var handler slog.Handler = slog.NewTextHandler(a.Stderr, nil)
	if a.Output == "json" {
		handler = slog.NewJSONHandler(a.Stderr, nil)
	}
	agent := kubernetes.Agent{
		Cluster:  cluster,
		Fleet:    f,
		Holder:   o.holder,
		Label:    o.label,
		Lease:    time.Duration(o.lease) * time.Second,
		Interval: kubernetesInterval,
		Log:      slog.New(handler),
	}
	return agent.Run(ctx)
}
