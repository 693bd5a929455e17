package cli

import (
	"context"
	"strings"
	"testing"

	"muster.internal/api"
)

// smallPages returns one node or disk per page, and counts the distinct nodes it returns.
type smallPages struct {
	fleet
	listed map[string]bool
}

func (f smallPages) Nodes(ctx context.Context, filter api.NodeFilter) (api.Page[api.Node], error) {
	filter.Limit = 1
	page, err := f.fleet.Nodes(ctx, filter)
	for _, n := range page.Items {
		f.listed[n.Hostname] = true
	}
	return page, err
}

func (f smallPages) Disks(ctx context.Context, filter api.DiskFilter) (api.Page[api.NodeDisk], error) {
	filter.Limit = 1
	return f.fleet.Disks(ctx, filter)
}

func TestListsAreCompleteAndFilteredByTheServer(t *testing.T) {
	t.Parallel()
	f := newTestFleet(t, 2)
	f.addNode("SIM00001", "web1")
	f.addNode("SIM00002", "web10")
	f.succeed("node label web1 rack=r1")
	listed := map[string]bool{}
	f.wrapClient(func(real fleet) fleet { return smallPages{real, listed} })

	f.succeed("node ls", "web1 ", "web10 ")
	f.succeed("disk ls", "SIM00001-1", "SIM00002-1")
	for _, command := range []string{"node show web1", "node show SIM00001", "node ls --label rack=r1", "node ls --search sim00001",
		"node ls --selector host=web1", "disk ls --node web1", "disk ls --search sim00001-"} {
		clear(listed)
		if out := f.succeed(command, "web1"); strings.Contains(out, "web10") || listed["web10"] {
			t.Errorf("muster %s fetched or printed another node:\n%s", command, out)
		}
	}
	if out := f.succeed("audit ls --kind registration.approve_setup --limit 1 -o json"); strings.Count(out, `"action": "approve_setup"`) != 1 {
		t.Errorf("the newest approval:\n%s", out)
	}
	f.expect(exitUsage, "", "audit ls --actor operator:nobody", "knows no actor", "admin")
}
