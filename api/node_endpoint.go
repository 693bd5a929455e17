package api

import "context"

// NodeEndpointService tells other tools, such as Prometheus and Ansible, where the nodes
// are.
type NodeEndpointService interface {
	// NodeEndpoints returns the nodes that match selector, which is a Selector and may be empty. It
	// omits nodes that are decommissioned or expunged. The result is one snapshot, ordered by ID.
	// It has no pages, because tools such as Prometheus treat a node that is missing from a
	// response as removed.
	NodeEndpoints(ctx context.Context, selector string) ([]NodeEndpoint, error)
}

// The operations of NodeEndpointService.
var (
	OpNodeEndpoints = &Operation{
		Route: "GET /v1/node-endpoints", Actions: []Action{ActNodeRead},
		ID: "get-node-endpoints", Summary: "Get the addresses, labels and modules of the nodes, for inventories",
		Params: Params{
			"selector": `query:"selector" maxLength:"1024" doc:"Only nodes that match this selector, such as env=prod,rack!=r1"`,
		},
	}
	OpPrometheusTargets = &Operation{
		Route: "GET /v1/prometheus/targets", Actions: []Action{ActNodeRead, ActMetricsRead},
		ID: "get-prometheus-targets", Summary: "Get the nodes as targets for Prometheus HTTP service discovery",
		Custom: true,
	}
)

// A NodeEndpoint is a node's address, with the properties that tools select nodes by.
type NodeEndpoint struct {
	ID string `json:"node_id"`
	// Hostname and Serial come from the machine, and need not be true.
	Hostname string `json:"hostname,omitempty"`
	Serial   string `json:"serial,omitempty"`
	// Address is the node's IP address, the same that modules' templates see. It is empty if the
	// address is unknown, or if the agent reports an address that belongs to another node.
	Address   string            `json:"address,omitempty"`
	State     NodeState         `json:"state"`
	Policy    NodePolicy        `json:"policy"`
	Held      RegistrationState `json:"held,omitempty"` // the registration's state if that is pending or disabled; see Node.Held
	Connected bool              `json:"connected"`
	Labels    map[string]string `json:"labels,omitempty"`
	Modules   []string          `json:"modules,omitempty"` // the modules placed on the node, sorted
}
