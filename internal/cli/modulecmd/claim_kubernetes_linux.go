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
	k, err := kubernetes.Open(o.file, o.context)
	if err != nil {
		return err
	}
	var lines slog.Handler = slog.NewTextHandler(a.Stderr, nil)
	if a.Output == "json" {
		lines = slog.NewJSONHandler(a.Stderr, nil)
	}
	agent := kubernetes.Agent{Cluster: k, Fleet: f, Holder: o.holder, Label: o.label, Lease: time.Duration(o.lease) * time.Second, Interval: kubernetesInterval, Log: slog.New(lines)}
	return agent.Run(ctx)
}
