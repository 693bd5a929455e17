package cli

import (
	"log/slog"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/kubernetes"
)

// kubernetesInterval is how often muster's workload claims and the pods of draining
// nodes are polled.
const kubernetesInterval = 5 * time.Second

func (a *app) claimKubernetes() *cobra.Command {
	var file, context, holder, label string
	lease := durationFlag(600)
	c := &cobra.Command{
		Use:   "kubernetes --kubeconfig FILE --holder HOLDER",
		Short: "Make muster drain a Kubernetes cluster's nodes before it removes them",
		Long: `Make muster drain a Kubernetes cluster's nodes before it removes them. The command
holds a muster workload claim on each node (see "muster claim --help"). It runs until
interrupted; run it as a service next to the cluster.

Every fleet machine that is a cluster node is claimed. Nodes are matched by the
--node-label label (a node ID, machine UUID or hostname), then by machine UUID, then
by hostname.

When a claim starts draining, the node is cordoned and its pods are evicted, subject
to their disruption budgets. DaemonSet pods, mirror pods and finished pods are
skipped. The claim is released when no other pods remain. If the removal is canceled,
the node is uncordoned, unless something else had cordoned it. Eviction permanently
deletes pods that have no controller, and data in emptyDir volumes.

HOLDER must be unique to this cluster: claims under that name on nodes outside the
cluster are released. If the command stops, its claims last until their leases
expire, and a restart within that time resumes them.

The kubeconfig user must be allowed to list, watch and patch nodes, list pods, and
create pods/eviction. Set MUSTER_KEY to an API key with scope claims.`,
		Example: `  muster claim kubernetes --kubeconfig /etc/muster/prod.kubeconfig --holder kubernetes/prod
  muster claim kubernetes --kubeconfig ~/.kube/config --kube-context lab --holder kubernetes/lab --for 2m`,
		Args: exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if file == "" || holder == "" {
				return usagef("--kubeconfig and --holder are required")
			}
			k, err := kubernetes.Open(file, context)
			if err != nil {
				return err
			}
			var lines slog.Handler = slog.NewTextHandler(a.stderr, nil)
			if a.output == "json" {
				lines = slog.NewJSONHandler(a.stderr, nil)
			}
			agent := kubernetes.Agent{Cluster: k, Fleet: f, Holder: holder, Label: label, Lease: time.Duration(lease) * time.Second, Interval: kubernetesInterval, Log: slog.New(lines)}
			return agent.Run(c.Context())
		}),
	}
	c.Flags().StringVar(&file, "kubeconfig", "", "path to the kubeconfig file (required)")
	c.Flags().StringVar(&context, "kube-context", "", "kubeconfig context (default: the current context)")
	c.Flags().StringVar(&holder, "holder", "", "name of this cluster in workload claims, such as kubernetes/prod (required)")
	c.Flags().StringVar(&label, "node-label", "muster.internal/node", "Kubernetes node label that identifies the machine")
	durationVar(c.Flags(), &lease, "for", api.MinClaimLease, api.MaxClaimLease, "lease duration of each workload claim, at most 24h")
	return c
}
