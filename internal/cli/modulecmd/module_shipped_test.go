package modulecmd

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/shipped"
	"muster.internal/internal/testbed"
)

// Every built-in module is documented, is valid, and renders a declaration that an
// agent accepts, including with two placements on one node where that is allowed.
func TestShippedModules(t *testing.T) {
	all := shipped.All()
	if len(all) < 6 {
		t.Fatalf("too few modules: %v", shipped.Names())
	}
	if _, err := readShipped("nothing"); cmdutil.ExitCode(err) != cmdutil.ExitUsage || !strings.Contains(err.Error(), "chrony, ") {
		t.Errorf("%v", err)
	}
	page, err := os.ReadFile("../../../docs/reference/shipped-modules.md")
	if err != nil {
		t.Fatal(err)
	}
	words := strings.Join(strings.Fields(string(page)), " ")
	for _, s := range all {
		if output := "- `" + s.Name + "`: " + s.What; !strings.Contains(words, output) {
			t.Errorf("docs/reference/shipped-modules.md does not contain: %s", output)
		}
		m, err := readShipped(s.Name)
		if err != nil {
			t.Error(err)
			continue
		}
		if m.Version = 1; m.Name != s.Name || len(s.What) < 20 {
			t.Errorf("%s is module %s: %q", s.Name, m.Name, s.What)
		}
		if errs := m.Validate(); len(errs) > 0 {
			t.Errorf("%s: %v", s.Name, errs)
			continue
		}
		ports := m.Ports
		if ports == nil {
			ports = &module.PortRange{From: 1, To: 2}
		}
		b := api.Blueprint{Modules: []module.Module{m}, Nodes: []api.BlueprintNode{{ID: "n1", Generation: 1, Hostname: "web1", Address: "192.0.2.1"}}}
		for i, id := range []string{"019df26e-2d00-7eb7-bf41-46fb0ce1b141", "019df26e-2d00-7eb7-bf41-46fb0ce1b142"} {
			if i > 0 && !m.Place.EachDisk {
				break
			}
			b.Nodes[0].Placements = append(b.Nodes[0].Placements, api.BlueprintPlacement{Placement: api.Placement{ID: id, Module: m.Name, State: api.PlacementPlaced}, Name: m.Name + "-" + id[len(id)-1:], Version: 1, Disk: id, DiskIdentity: "wwn " + id, Port: ports.From + i})
		}
		d, err := blueprint.NewRenderer(&b).Declaration("n1")
		if err != nil {
			t.Error(err)
			continue
		}
		d.Exclusive, d.Unasked = nil, nil // only the control plane may set them
		if err := d.ValidateForDelivery(); err != nil {
			t.Error(err)
		}
		d.Commands, d.Parts, d.DependsOn, d.Stateful = nil, nil, nil, nil // a file cannot have them
		for i := range d.Resources {
			d.Resources[i].Exclusive = false
		}
		text, err := json.Marshal(d)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := resource.Parse(s.Name, text); err != nil {
			t.Error(err)
		}
		if err := d.CheckRemote(); err != nil {
			t.Error(err)
		}
		if slices.ContainsFunc(d.Resources, func(r resource.Resource) bool { return r.File != nil && strings.Contains(r.File.Content, "{{") }) {
			t.Errorf("%s: a file's content has template variables, which are only expanded in a template", s.Name)
		}
	}
}

func TestShippedScriptsPassShellcheck(t *testing.T) {
	t.Parallel()
	scripts, _ := filepath.Glob("../../domain/shipped/*/*.sh")
	if out, err := exec.Command(testbed.Program(t, "shellcheck"), append([]string{"--external-sources", "--source-path=SCRIPTDIR"}, scripts...)...).CombinedOutput(); err != nil {
		t.Errorf("%v: %s", err, out)
	}
}
