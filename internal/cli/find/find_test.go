package find

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

func TestNodeNamedAfterAnotherID(t *testing.T) {
	const victim, impostor = "01a2b0e3-93bd-75e9-8448-768700c89923", "01a2b0e3-9a0f-7594-9a74-c8f554aac348"
	nodes := listed{nodes: []api.Node{{ID: victim}, {ID: impostor, Hostname: api.ShortID(victim)}}}
	if n, err := Node(t.Context(), nodes, api.ShortID(victim)); err == nil {
		t.Errorf("an ambiguous name selected node %s", n.ID)
	}
	if got := cmdutil.MachineRef(api.Registration{ServerUUID: impostor, Serial: victim}); got != impostor {
		t.Errorf("a hint names machine %s as %s", impostor, got)
	}
}

func TestUnapprovedMachineDoesNotShadowNode(t *testing.T) {
	const uuid, mac = "4c4c4544-0042-4a10-8054-000000000001", "52:54:00:00:00:01"
	node := api.Node{ID: "01a2b0e3-93bd-75e9-8448-768700c89923", ServerUUID: uuid, Hostname: "web1", Serial: "SN1"}
	for _, ref := range []string{"web1", "SN1", uuid[:8], api.SwapUUID(uuid)[:8], mac} {
		stranger := api.Registration{ServerUUID: "99999999-0042-4a10-8054-000000000002", State: api.Pending, Hostname: ref, Serial: ref}
		owner := api.Registration{ServerUUID: uuid, State: api.Approved, Hostname: "web1", Serial: "SN1", MACs: []string{mac}}
		f := listed{nodes: []api.Node{node}, all: []api.Registration{stranger, owner}}
		if n, err := Node(t.Context(), f, ref); n.ID != node.ID {
			t.Errorf("node %s: got %q, %v", ref, n.ID, err)
		}
		// Real machines share serial numbers, so that stays ambiguous among registrations.
		if r, err := Registration(t.Context(), f, ref); (r.ServerUUID == uuid) == (ref == "SN1") || r.ServerUUID == stranger.ServerUUID {
			t.Errorf("registration %s: got %q, %v", ref, r.ServerUUID, err)
		}
		if ref != uuid[:8] {
			continue
		}
		// Once it is a node too, the name is ambiguous.
		f.all[0].State = api.Approved
		f.nodes = []api.Node{node, {ID: "01a2b0e3-9a0f-7594-9a74-c8f554aac348", ServerUUID: stranger.ServerUUID, Hostname: ref}}
		if n, err := Node(t.Context(), f, ref); err == nil {
			t.Errorf("a name that is also a UUID prefix selected node %s", n.ID)
		}
		if r, err := Registration(t.Context(), f, ref); err == nil {
			t.Errorf("a name that is also a UUID prefix selected machine %s", r.ServerUUID)
		}
	}
}

// listed is a fleet with fixed nodes and registrations, which it never filters.
type listed struct {
	api.Fleet
	nodes []api.Node
	all   []api.Registration
}

func (l listed) Nodes(context.Context, api.NodeFilter) (api.Page[api.Node], error) {
	return api.Page[api.Node]{Items: l.nodes}, nil
}

func (l listed) Registrations(context.Context, api.RegistrationFilter) (api.Page[api.Registration], error) {
	return api.Page[api.Registration]{Items: l.all}, nil
}

func (listed) Registration(_ context.Context, uuid string) (api.Registration, error) {
	return api.Registration{ServerUUID: uuid}, nil
}

// A node is found by a unique ID prefix, but not by an ambiguous one.
func TestFindNodeByIDPrefix(t *testing.T) {
	f := listed{nodes: []api.Node{{ID: "019add0c-7b00-7000-8000-000000000001"}}}
	for ref, want := range map[string]string{f.nodes[0].ID[:len(f.nodes[0].ID)-1]: "", f.nodes[0].ID[:3]: "no node or machine matches"} {
		n, err := Node(t.Context(), f, ref)
		if want == "" && (err != nil || n.ID != f.nodes[0].ID) || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("%s: %v, %v", ref, n.ID, err)
		}
	}
	twin := f.nodes[0]
	twin.ID = twin.ID[:8] + "-0000-7000-8000-000000000000"
	f.nodes = append(f.nodes, twin)
	if _, err := Node(t.Context(), f, twin.ID[:8]); err == nil || !strings.Contains(err.Error(), "matches 2 nodes") {
		t.Errorf("ambiguous prefix: %v", err)
	}
}
