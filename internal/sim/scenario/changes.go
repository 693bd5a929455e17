package scenario

import (
	"fmt"
	"maps"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// groupLabel is the label by which the option "group" of the step "apply" selects nodes.
const groupLabel = "group"

// parseVersion returns the version that the parts MODULE,VERSION[,OPTION]... of the step "apply" describe.
func parseVersion(parts []string) (*module.Module, defect, error) {
	var d defect
	if _, err := defect(parts[len(parts)-1]).lifetime(); err == nil {
		d, parts = defect(parts[len(parts)-1]), parts[:len(parts)-1]
	}
	m, err := catalogModule(parts[0], parseInt(parts[1]), d)
	for name, value := range parseLabels(parts[2:]) {
		switch name {
		case "replicas":
			m.Place.Replicas = parseInt(value)
		case groupLabel:
			m.Place.Where = map[string]string{groupLabel: value}
		case "durable":
			m.Requests.DurableMiB = 1024
		case "file":
			m.Resources = append(m.Resources, resource.Resource{File: &resource.File{Path: value, Content: m.Name}})
		default:
			err = fmt.Errorf("unknown option %q", name)
		}
	}
	return m, d, err
}

// apply has the operator change modules and labels in one request, whatever its impact.
func (w *simulation) apply(words []string) error {
	var request api.ApplyRequest
	var defects []defect
	for _, word := range words {
		parts := strings.Split(word, ",")
		if checkModule(parts[0]) == nil {
			m, d, err := parseVersion(parts)
			w.must(err)
			w.ensureSecret(m.Name)
			request.Modules, defects = append(request.Modules, *m), append(defects, d)
		} else if m := w.names[parts[0]]; m != nil && m.nodeID != "" {
			labels := m.labels()
			maps.Copy(labels, parseLabels(parts[1:]))
			request.Nodes = append(request.Nodes, api.NodeConfiguration{Node: m.nodeID, Labels: labels})
		}
	}
	err := acceptImpacts(func(confirm []string) error {
		request.Confirm = confirm
		_, err := w.plane.as(operator).Apply(w.ctx, request)
		return err
	})
	if err != nil {
		return err
	}
	for i := range request.Modules {
		w.noteDeployed(&request.Modules[i], defects[i])
	}
	return nil
}

// labels returns a copy of the labels of the machine's node.
func (m *machine) labels() map[string]string {
	n, err := m.w.plane.c.As(operator).Node(m.w.ctx, m.nodeID)
	if !api.IsCode(err, api.CodeNotFound) { // a restore of the database can lose a node
		m.w.must(err)
	}
	return maps.Collect(maps.All(n.Labels))
}
