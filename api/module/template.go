package module

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api/resource"
)

// placementNames lists the template variables that describe the placement itself.
var placementNames = []string{"disk.id", "disk.identity", "node.address", "node.hostname", "node.id", "placement.first", "placement.id", "placement.module", "placement.name",
	"placement.number", "placement.port", "placement.version", "transient.id", "transient.identity"}

// listNames lists the variables that describe a group of placements. Names, addresses
// and endpoints (address:port) are comma-separated; hosts are lines for a hosts file, and
// placements are lines with all that identifies one.
var listNames = []string{"addresses", "endpoints", "hosts", "names", "placements"}

// Groups of placements that templates can refer to, in addition to named modules.
const (
	Peers = "peers" // the other placements of the same module
	Fleet = "fleet" // every placement of every module
	// Admitted holds the placements of the module, and of those that list it in after, until
	// they have stopped or are lost.
	Admitted = "admitted"
)

// Prefixes of the variables that differ from node to node at the operator's choice.
const (
	LabelPrefix = "node.labels."
	ValuePrefix = "values."
)

// IsNodeVariable reports whether a variable is a node label or a value. An empty label
// or value counts as unset.
func IsNodeVariable(name string) bool {
	return strings.HasPrefix(name, LabelPrefix) || strings.HasPrefix(name, ValuePrefix)
}

// lookUp evaluates a variable, or an expression such as: node.labels.rack | default "a".
func lookUp(expression string, value Value) (string, error) {
	name, filter, filtered := strings.Cut(expression, "|")
	name = strings.TrimSpace(name)
	v, ok := value(name)
	if filtered {
		quoted, isDefault := strings.CutPrefix(strings.TrimSpace(filter), "default ")
		fallback, err := strconv.Unquote(strings.TrimSpace(quoted))
		if err != nil || !isDefault || !IsNodeVariable(name) {
			return "", fmt.Errorf(`{{ %s }}: only labels and values take a default, as in {{ node.labels.rack | default "a" }}`, expression)
		}
		if !ok {
			return fallback, nil
		}
	}
	if !ok {
		return "", fmt.Errorf("unknown variable %q", name)
	}
	return v, nil
}

// A Value looks up a template variable, and reports whether it exists.
type Value func(name string) (string, bool)

// Fill returns copies of the resources with the module's template variables
// substituted.
func Fill(all []resource.Resource, value Value) ([]resource.Resource, error) {
	out := make([]resource.Resource, len(all))
	for i := range all {
		var err error
		out[i] = all[i].Clone()
		out[i].EachText(func(field string, text *string) {
			if err == nil {
				*text, err = fillText(*text, value, field == "template")
			}
		})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", all[i].Ref(), err)
		}
		if s := out[i].Service; s != nil {
			s.Name = resource.UnitName(s.Name)
		}
		for _, refs := range [][]resource.Ref{out[i].After, out[i].RestartOn(), out[i].ReloadOn()} {
			for k := range refs {
				refs[k] = expandRef(refs[k])
			}
		}
		if c := out[i].Container; c != nil {
			assignHostPorts(c.Ports, value)
		}
	}
	return out, nil
}

// expandRef expands a service reference to the full unit name. A templated name gets its
// suffix only after substitution.
func expandRef(ref resource.Ref) resource.Ref {
	if ref.Kind() == resource.KindService {
		return resource.NewRef(resource.KindService, resource.UnitName(ref.Key()))
	}
	return ref
}

// assignHostPorts uses the placement's port for each container port that has no host port.
func assignHostPorts(ports []resource.Port, value Value) {
	for i := range ports {
		if ports[i].Host == 0 {
			text, _ := value("placement.port")
			ports[i].Host, _ = strconv.Atoi(text) // validation rejects 0
		}
	}
}

// FillRef returns the Ref of r after substitution.
func FillRef(r *resource.Resource, value Value) (resource.Ref, error) {
	ref, err := fillText(string(r.Ref()), value, false)
	return expandRef(resource.Ref(ref)), err
}

// fillText substitutes the variables that contain a dot. In a file template, it leaves the
// others for the agent. The value of a shared set is only a header, after which the agent fills in the
// entries. An empty one leaves the set out.
func fillText(text string, value Value, template bool) (string, error) {
	if !strings.Contains(text, "{{") {
		return text, nil
	}
	out := new(strings.Builder)
	out.Grow(len(text))
	for {
		before, after, report := strings.Cut(text, "{{")
		out.WriteString(before)
		if !report {
			return out.String(), nil
		}
		inside, rest, closed := strings.Cut(after, "}}")
		name := strings.TrimSpace(inside)
		switch {
		case !closed:
			return "", fmt.Errorf("{{%.20s is not closed", inside)
		case strings.HasPrefix(name, `"`) || !strings.Contains(name, "."):
			if !template {
				return "", fmt.Errorf("{{ %s }}: node facts can be used only in a file's template", name)
			}
			out.WriteString("{{" + inside + "}}")
		default:
			v, err := lookUp(name, value)
			if err != nil {
				return "", err
			}
			if template { // escape: the agent renders it again, and values can come from an untrusted machine
				v = strings.ReplaceAll(v, "{", `{{ "{" }}`)
			}
			out.WriteString(v)
			if resource.IsSharedSet(name) && !template {
				return "", fmt.Errorf("{{ %s }} can be used only in a file's template", name)
			} else if resource.IsSharedSet(name) && v != "" {
				out.WriteString("{{ " + name + " }}")
			}
		}
		text = rest
	}
}

// ResourceLists returns the module's resources, followed by those for both ends of a live move,
// if any.
func (m *Module) ResourceLists() [][]resource.Resource {
	if !m.HasMoveResources() {
		return [][]resource.Resource{m.Resources}
	}
	return [][]resource.Resource{m.Resources, m.HandOver.Leaving, m.HandOver.Arriving}
}

// Secrets returns the sorted names of the secrets that the module refers to.
func (m *Module) Secrets() []string {
	all := resource.Declaration{Resources: slices.Concat(m.ResourceLists()...)}
	return all.Secrets()
}

// Names returns the sorted dotted variables that the module uses.
func (m *Module) Names() []string {
	names := map[string]bool{}
	note := func(name string) (string, bool) {
		names[name] = true
		return "x", true
	}
	for _, list := range m.ResourceLists() {
		Fill(list, note) // Parse reports errors
	}
	m.commandArgs().Fill(note)
	return slices.Sorted(maps.Keys(names))
}

// SharedSets returns the shared sets that the module's files contain.
func (m *Module) SharedSets() []string {
	if m.DNS == nil && m.Overlay == nil {
		return nil
	}
	return slices.DeleteFunc(m.Names(), func(name string) bool { return !resource.IsSharedSet(name) })
}

// SplitListName splits a group variable, such as "peers.addresses", into the group and the
// field. is reports whether name is a group variable.
func SplitListName(name string) (of, what string, is bool) {
	if IsNodeVariable(name) {
		return "", "", false
	}
	name = strings.TrimPrefix(name, "module.")
	i := strings.LastIndexByte(name, '.')
	if i < 0 || !slices.Contains(listNames, name[i+1:]) {
		return "", "", false
	}
	return name[:i], name[i+1:], true
}
