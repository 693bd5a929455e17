package applycmd

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// exportAnsible prints the nodes as an Ansible dynamic inventory. If host is not empty, it prints only
// the variables of that host.
func exportAnsible(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, host string) error {
	nodes, err := f.NodeEndpoints(ctx, "")
	if err != nil {
		return err
	}
	inventory, err := newAnsibleInventory(nodes)
	if err != nil {
		return err
	}
	if host == "" {
		return a.WriteStructured(a.Stdout, inventory.document())
	}
	vars, ok := inventory.hosts[host]
	if !ok {
		return api.Problemf(api.CodeNotFound, "the inventory has no host %.80q; use --list to see its hosts", host)
	}
	return a.WriteStructured(a.Stdout, vars)
}

// An unsafeText is a string that Ansible must not evaluate. Ansible treats any other
// string in an inventory as a Jinja template, so a serial number such as
// {{ lookup("pipe", "…") }} would run a command on the Ansible controller.
type unsafeText string

func (s unsafeText) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]string{"__ansible_unsafe": string(s)})
}

// ansibleVars are the variables of one host. Every string value must be an unsafeText.
// Map keys cannot be marked as unsafe, but the control plane allows no braces in label names.
type ansibleVars struct {
	Address   unsafeText            `json:"ansible_host,omitempty"`
	NodeID    unsafeText            `json:"muster_node_id"`
	Hostname  unsafeText            `json:"muster_hostname"`
	Serial    unsafeText            `json:"muster_serial"`
	State     unsafeText            `json:"muster_state"`
	Policy    unsafeText            `json:"muster_policy"`
	Connected bool                  `json:"muster_connected"`
	Labels    map[string]unsafeText `json:"muster_labels"`
	Modules   []unsafeText          `json:"muster_modules"`
}

type ansibleGroup struct {
	Hosts  []string `json:"hosts"`
	source string   // the state, label or module that the group stands for
}

type ansibleInventory struct {
	hosts  map[string]ansibleVars
	groups map[string]*ansibleGroup
}

// ansibleAllNodes is the group that contains every node. It lets a play distinguish muster's nodes
// from the hosts of other inventories.
const ansibleAllNodes = "muster"

// newAnsibleInventory builds an inventory in which each node is a member of one group for its state,
// one for its policy, and one for each of its labels and modules. It returns an error if two labels or
// modules map to the same group name, because a play would then reach hosts that it was not meant for.
func newAnsibleInventory(nodes []api.NodeEndpoint) (*ansibleInventory, error) {
	inventory := &ansibleInventory{hosts: map[string]ansibleVars{}, groups: map[string]*ansibleGroup{}}
	names := ansibleHostNames(nodes)
	for i, n := range nodes {
		if n.Held != "" {
			// Leave out a node whose registration is not approved, because a play could send secrets to it.
			continue
		}
		vars := ansibleVars{
			Address:   unsafeText(n.Address),
			NodeID:    unsafeText(n.ID),
			Hostname:  unsafeText(n.Hostname),
			Serial:    unsafeText(n.Serial),
			State:     unsafeText(n.State),
			Policy:    unsafeText(n.Policy),
			Connected: n.Connected,
			Labels:    map[string]unsafeText{},
			Modules:   []unsafeText{},
		}
		sources := []string{ansibleAllNodes, "state " + string(n.State), "policy " + string(n.Policy)}
		for _, key := range slices.Sorted(maps.Keys(n.Labels)) {
			vars.Labels[key] = unsafeText(n.Labels[key])
			sources = append(sources, "label "+key+"="+n.Labels[key])
		}
		for _, name := range n.Modules {
			vars.Modules = append(vars.Modules, unsafeText(name))
			sources = append(sources, "module "+name)
		}
		inventory.hosts[names[i]] = vars
		for _, source := range sources {
			if err := inventory.addToGroup(source, names[i]); err != nil {
				return nil, err
			}
		}
	}
	return inventory, nil
}

var notInAnsibleGroupName = regexp.MustCompile(`[^A-Za-z0-9_]`)

// addToGroup adds host to the group that is named after source, such as label_rack_a1 for
// "label rack=a1". It fails if a different source already has that group name.
func (v *ansibleInventory) addToGroup(source, host string) error {
	name := notInAnsibleGroupName.ReplaceAllString(source, "_")
	g := v.groups[name]
	if g == nil {
		g = &ansibleGroup{source: source}
		v.groups[name] = g
	}
	if g.source != source {
		return fmt.Errorf("cannot build the Ansible inventory: %s and %s would both be the group %s; rename one of them", g.source, source, name)
	}
	g.Hosts = append(g.Hosts, host)
	return nil
}

// document returns what an Ansible inventory script must print for --list. It includes all hosts'
// variables under _meta, so that Ansible does not run the script again with --host for each host.
func (v *ansibleInventory) document() map[string]any {
	document := map[string]any{"_meta": map[string]any{"hostvars": v.hosts}}
	for name, g := range v.groups {
		slices.Sort(g.Hosts)
		document[name] = g
	}
	return document
}

// reservedHostNames have a special meaning in Ansible's host patterns. For example, a node named
// localhost would receive the tasks that a play delegates to the Ansible controller.
var reservedHostNames = []string{"all", "ungrouped", "localhost", ansibleAllNodes}

// numericHostName matches names that a resolver reads as an IPv4 address, such as
// 2130706433 for 127.0.0.1.
var numericHostName = regexp.MustCompile(`^([0-9]+|0x[0-9a-f]*)$`)

// ansibleHostNames returns the inventory name of each node: its hostname if that is safe
// and unique, and otherwise its ID. The hostname needs checking because the machine can choose it,
// and Ansible offers no way to mark an inventory name as unsafe. A valid hostname has no underscore,
// so it cannot collide with the group of a state, policy, label or module.
func ansibleHostNames(nodes []api.NodeEndpoint) []string {
	// Count the uses of each name. Reserved names and node IDs count too, so that a hostname that
	// equals one of them is not unique.
	uses := map[string]int{}
	for _, name := range reservedHostNames {
		uses[name]++
	}
	for _, n := range nodes {
		uses[n.ID]++
		uses[strings.ToLower(n.Hostname)]++
	}
	names := make([]string, len(nodes))
	for i, n := range nodes {
		names[i] = n.ID
		lower := strings.ToLower(n.Hostname)
		isSafe := api.ValidHostname(n.Hostname) && !numericHostName.MatchString(lower)
		if isSafe && uses[lower] == 1 {
			names[i] = n.Hostname
		}
	}
	return names
}
