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
var placementNames = []string{
	"disk.id", "disk.identity",
	"node.address", "node.hostname", "node.id",
	"placement.first", "placement.id", "placement.module", "placement.name",
	"placement.number", "placement.port", "placement.version",
	"transient.id", "transient.identity",
}

// listNames are the suffixes of the template variables that list a group of placements, as in
// {{ peers.addresses }}. "names", "addresses" and "endpoints" (address:port) yield comma-separated
// lists. "hosts" yields lines for a hosts file, and "placements" a line that identifies each placement.
var listNames = []string{"addresses", "endpoints", "hosts", "names", "placements"}

// Groups of placements that templates can refer to, in addition to named modules.
const (
	Peers = "peers" // the other placements of the same module
	Fleet = "fleet" // every placement of every module
	// Admitted is the placements of the module itself and of the modules whose After names it.
	// A placement stays in this group until it has stopped or is lost.
	Admitted = "admitted"
)

// Prefixes of the template variables that an operator can set for each node: the node's labels, and
// the entries of Module.Values.
const (
	LabelPrefix = "node.labels."
	ValuePrefix = "values."
)

// IsNodeVariable reports whether a template variable has the form node.labels.NAME or values.NAME.
func IsNodeVariable(name string) bool {
	return strings.HasPrefix(name, LabelPrefix) || strings.HasPrefix(name, ValuePrefix)
}

// evaluate returns the value of a variable, or of an expression such as:
// node.labels.rack | default "a".
func evaluate(expression string, value Value) (string, error) {
	name, filter, hasFilter := strings.Cut(expression, "|")
	name = strings.TrimSpace(name)
	v, ok := value(name)
	if hasFilter {
		fallback, isDefault := parseDefault(filter)
		if !isDefault || !IsNodeVariable(name) {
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

// parseDefault parses a filter of the form: default "TEXT".
func parseDefault(filter string) (text string, ok bool) {
	quoted, ok := strings.CutPrefix(strings.TrimSpace(filter), "default ")
	if !ok {
		return "", false
	}
	text, err := strconv.Unquote(strings.TrimSpace(quoted))
	return text, err == nil
}

// A Value looks up a template variable, and reports whether it exists.
type Value func(name string) (string, bool)

// Fill returns copies of the resources with the module's template variables substituted. It also
// appends ".service" to systemd unit names that lack a suffix, and gives the placement's port to
// each container port without a host port.
// It returns an error, which names the resource, for an unknown variable or invalid syntax.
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
		if f := all[i].File; f != nil && f.Template != "" {
			// A template whose variables all have empty values still declares the contents.
			out[i].File.Empty = out[i].File.Template == ""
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

// FillText substitutes the module's template variables in the text of any field but a file's template.
func FillText(text string, value Value) (string, error) { return fillText(text, value, false) }

// expandRef appends ".service" to a reference to a service whose name has no unit suffix. It leaves
// a name that still contains a template variable unchanged, because the value may supply the suffix.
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
			ports[i].Host, _ = strconv.Atoi(text) // stays 0 without a port, which validation rejects later
		}
	}
}

// FillRef returns the Ref that r has after Fill, without copying r.
func FillRef(r *resource.Resource, value Value) (resource.Ref, error) {
	ref, err := fillText(string(r.Ref()), value, false)
	return expandRef(resource.Ref(ref)), err
}

// fillText substitutes the variables in text whose names contain a dot, such as {{ node.id }}.
//
// isFileTemplate says that text is the template of a file, which the agent renders a second time.
// Only a file's template may contain the agent's tags, which fillText leaves unchanged: names
// without a dot, such as {{ hostname }}, and quoted literals, such as {{ "{" }}.
func fillText(text string, value Value, isFileTemplate bool) (string, error) {
	if !strings.Contains(text, "{{") {
		return text, nil
	}
	out := new(strings.Builder)
	out.Grow(len(text))
	for {
		before, after, opened := strings.Cut(text, "{{")
		out.WriteString(before)
		if !opened {
			return out.String(), nil
		}
		inside, rest, closed := strings.Cut(after, "}}")
		name := strings.TrimSpace(inside)
		switch {
		case !closed:
			return "", fmt.Errorf("{{%.20s is not closed", inside)
		case strings.HasPrefix(name, `"`) || !strings.Contains(name, "."):
			if !isFileTemplate {
				return "", fmt.Errorf("{{ %s }}: node facts can be used only in a file's template", name)
			}
			out.WriteString("{{" + inside + "}}")
		default:
			v, err := evaluate(name, value)
			if err != nil {
				return "", err
			}
			if isFileTemplate {
				// A value can come from an untrusted machine. Escaping its braces keeps the agent
				// from finding variables in it.
				v = strings.ReplaceAll(v, "{", `{{ "{" }}`)
			}
			out.WriteString(v)
			if resource.IsSharedSet(name) {
				if !isFileTemplate {
					return "", fmt.Errorf("{{ %s }} can be used only in a file's template", name)
				}
				// The variable stands for the DNS zone or the overlay's peer list, and v is only the
				// text that precedes the records or peers. The agent receives those separately, so keep
				// the variable for the agent to substitute. If v is empty, the node is to get none.
				if v != "" {
					out.WriteString("{{ " + name + " }}")
				}
			}
		}
		text = rest
	}
}

// ResourceLists returns m.Resources, followed by HandOver.Leaving and HandOver.Arriving if the
// module has resources for a live move.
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

// Names returns the sorted names of the template variables, such as "node.id", that the control
// plane substitutes in the module's resources and commands.
func (m *Module) Names() []string {
	names := map[string]bool{}
	// Substitute a dummy value for every variable, only to learn which names are looked up.
	recordName := func(name string) (string, bool) {
		names[name] = true
		return "x", true
	}
	for _, list := range m.ResourceLists() {
		Fill(list, recordName) // errors are ignored here, because Parse reports them
	}
	m.commandArgs().Fill(recordName)
	return slices.Sorted(maps.Keys(names))
}

// SharedSets returns which of the variables "dns.zone" (the fleet's DNS records) and "overlay.peers"
// (the fleet's WireGuard peers) the module's file templates use.
func (m *Module) SharedSets() []string {
	if m.DNS == nil && m.Overlay == nil {
		return nil
	}
	return slices.DeleteFunc(m.Names(), func(name string) bool { return !resource.IsSharedSet(name) })
}

// SplitListName splits a group variable, such as "peers.addresses", into the group and the
// field. The group of "module.db.names" is "db". ok is false if name is not a group variable.
func SplitListName(name string) (group, field string, ok bool) {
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
