package admission

import (
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

func TestCheckAcceptsTheLargestRequests(t *testing.T) {
	resources := slices.Repeat([]resource.Resource{{File: &resource.File{Path: "/" + strings.Repeat("x", 4095)}}}, resource.MaxResources)
	resources[0] = resource.Resource{File: &resource.File{Content: strings.Repeat("x", resource.MaxBytes)}}
	resources[1] = resource.Resource{User: &resource.User{SSHKeys: []string{strings.Repeat("x", resource.MaxSSHKeyBytes)}}}
	fleet := make([]string, 20_000)
	for _, request := range []any{
		&resource.Declaration{Resources: resources},
		&api.ApplyRequest{Configuration: api.Configuration{Modules: []module.Module{{Resources: resources}}, Nodes: make([]api.NodeLabels, len(fleet))}},
		&api.MachineImport{Rows: make([]api.ExpectedRow, api.MaxImportRows)},
		&api.MachineChange{IDs: fleet},
		&api.PatchRequest{NodeIDs: fleet, GiveUp: map[string][]string{"n1": make([]string, api.MaxUnits)}},
		&api.SecretValue{Value: strings.Repeat("x", api.MaxSecret)},
		&api.DryRunRequest{Requests: []api.Request{{Body: make([]byte, api.MaxApplyBytes)}}},
	} {
		if err := Check(request); err != nil {
			t.Errorf("%T was refused: %v", request, err)
		}
	}
}
