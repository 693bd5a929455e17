package modulecmd

import (
	"context"
	"log/slog"
	"time"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/kubernetes"
)

// kubernetesInterval is how often muster's workload claims and the pods of draining
// nodes are polled.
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
