package modulecmd

import (
	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// kubernetesOptions holds the flags of "muster module claim kubernetes".
type kubernetesOptions struct {
	file, context, holder, label string
	lease                        cmdutil.DurationFlag
}

// claimKubernetes returns the command "muster module claim kubernetes". The command is meant to run as a
// service on a server, so it works only on Linux. That keeps the large Kubernetes client out of the
// builds for other systems.
func claimKubernetes(a *cmdutil.App) *cobra.Command {
	o := kubernetesOptions{lease: 600} // in seconds
	c := &cobra.Command{
		Use:   "kubernetes --kubeconfig FILE --holder HOLDER",
		Short: "Make muster drain a Kubernetes cluster's nodes before it removes them",
		Long: `Make muster drain a Kubernetes cluster's nodes before it removes them. The command
holds a muster workload claim on each node (see "muster module claim --help"). It runs until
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
		Example: `  muster module claim kubernetes --kubeconfig /etc/muster/prod.kubeconfig --holder kubernetes/prod
  muster module claim kubernetes --kubeconfig ~/.kube/config --kube-context lab --holder kubernetes/lab --for 2m`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if o.file == "" || o.holder == "" {
				return cmdutil.Usagef("--kubeconfig and --holder are required")
			}
			return runKubernetesAgent(c.Context(), a, f, o)
		}),
	}
	c.Flags().StringVar(&o.file, "kubeconfig", "", "path to the kubeconfig file (required)")
	c.Flags().StringVar(&o.context, "kube-context", "", "kubeconfig context (default: the current context)")
	c.Flags().StringVar(&o.holder, "holder", "", "name of this cluster in workload claims, such as kubernetes/prod (required)")
	c.Flags().StringVar(&o.label, "node-label", "muster.internal/node", "Kubernetes node label that identifies the machine")
	cmdutil.DurationVar(c.Flags(), &o.lease, "for", api.MinClaimLease, api.MaxClaimLease, "lease duration of each workload claim, at most 24h")
	a.CompleteWith(c, cmdutil.Files(), "--kubeconfig")
	return cmdutil.LinuxOnly(c)
}
