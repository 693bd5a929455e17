package httpapi

import (
	"context"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
)

type prometheusTargetsQuery struct {
	Port     int    `query:"port" required:"true" minimum:"1" maximum:"65535" doc:"Port to scrape on each node, such as 9100 for the node exporter"`
	Selector string `query:"selector" maxLength:"1024" doc:"Only nodes that match this selector, such as env=prod,rack!=r1"`
}

// A prometheusTargetGroup is an entry in the response that Prometheus expects from
// http_sd_configs.
type prometheusTargetGroup struct {
	Targets []string          `json:"targets" nullable:"false"`
	Labels  map[string]string `json:"labels"`
}

func bindPrometheusTargets(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, s Session, in *prometheusTargetsQuery) ([]prometheusTargetGroup, error) {
		nodes, err := s.NodeEndpoints(ctx, in.Selector)
		groups := make([]prometheusTargetGroup, 0, len(nodes))
		for _, n := range nodes {
			if n.Address != "" {
				groups = append(groups, prometheusTargetGroup{
					Targets: []string{net.JoinHostPort(n.Address, strconv.Itoa(in.Port))},
					Labels:  metaLabels(n),
				})
			}
		}
		return groups, err
	})
}

// prometheusName converts the name of a node label to the characters that Prometheus
// allows.
var prometheusName = strings.NewReplacer(".", "_", "/", "_", "-", "_")

// metaLabels returns a node's labels for Prometheus's relabeling rules. Their names begin with "__",
// so Prometheus discards them after relabeling.
func metaLabels(n api.NodeEndpoint) map[string]string {
	const prefix = "__meta_muster_"
	labels := map[string]string{
		prefix + "node_id":   n.ID,
		prefix + "hostname":  n.Hostname,
		prefix + "serial":    n.Serial,
		prefix + "state":     string(n.State),
		prefix + "policy":    string(n.Policy),
		prefix + "connected": strconv.FormatBool(n.Connected),
		// Commas on both sides let one regular expression match a module at any position.
		prefix + "modules": "," + strings.Join(n.Modules, ",") + ",",
	}
	// The names are sorted so that the result is stable if two of them convert to the same label.
	for _, name := range slices.Sorted(maps.Keys(n.Labels)) {
		labels[prefix+"label_"+prometheusName.Replace(name)] = n.Labels[name]
	}
	return labels
}
