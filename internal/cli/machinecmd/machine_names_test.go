package machinecmd_test

import (
	"context"
	"encoding/json"
	"io"
	"slices"
	"strings"
	"testing"

	"muster.internal/api"
	"muster.internal/internal/cli"
	"muster.internal/internal/cli/clitest"
	"muster.internal/internal/cli/cmdutil"
)

// reportedAddress gives every node one address.
type reportedAddress struct {
	cmdutil.Fleet
	address *string
}

func (f reportedAddress) NodeEndpoints(ctx context.Context, selector string) ([]api.NodeEndpoint, error) {
	all, err := f.Fleet.NodeEndpoints(ctx, selector)
	for i := range all {
		all[i].Address = *f.address
	}
	return all, err
}

func TestNamingMachines(t *testing.T) {
	t.Parallel()
	f := clitest.StartNodes(t, 2)
	var m api.MachineView
	if err := json.Unmarshal([]byte(f.Succeed("machine show web1 -o json", `"node": \{`, `"placements": \[`)), &m); err != nil {
		t.Fatal(err)
	}

	// These commands look a machine up in different ways.
	for _, ref := range []string{"web1", m.Serial, m.MAC, m.UUID, m.NodeID, m.MachineID, api.ShortID(m.NodeID), api.ShortID(m.MachineID)} {
		for _, command := range []string{"show", "cordon --dry-run", "disable --dry-run", "set --note x --dry-run", "power status"} {
			f.Succeed("machine "+command+" "+ref, "web1|SIM00001")
		}
		f.Expect(cmdutil.ExitConflict, "", "machine identity accept "+ref, "nothing to resolve")
	}

	// Several machines. A mistyped name changes nothing, and a destructive command still asks.
	f.Expect(cmdutil.ExitNotFound, "", "machine cordon web1 web9")
	f.Expect(cmdutil.ExitNotFound, "", "machine label web1 web9 rack=r1")
	f.Expect(cmdutil.ExitFailed, "", "machine disable web1 web2", "nothing was changed")
	f.Expect(cmdutil.ExitUsage, "", "machine expunge web1 web2 --reason x --yes --serial SIM00001", "single target")
	f.Expect(cmdutil.ExitUsage, "", "machine drain web1 -l host=web2", "either machines or --selector")
	f.Succeed("machine ls --status in_service -l boot=enrolled -o name", "web1\nweb2\n")
	f.Succeed("machine label web1 web2 rack=r1", "web1 .* labeled", "web2 .* labeled")
	f.Succeed("module add " + f.ModuleFile("front", "replicas: 1") + clitest.Wait)
	f.Succeed("machine reboot web1 web2 --dry-run", `MOVES`)
	f.Succeed("module rm front --yes" + clitest.Wait)
	f.Succeed("machine drain web1 web2 SIM00001"+clitest.Wait, "2 of 2")
	f.Eventually("machine ls --status drained -o name", "web1\nweb2\n")

	address := "10.0.0.7"
	f.WrapClient(func(real cmdutil.Fleet) cmdutil.Fleet { return reportedAddress{real, &address} })
	ssh := func(args string) (code int, ran []string) {
		e := f.NewEnv("")
		e.Stdout, e.Stderr = io.Discard, io.Discard
		e.Exec = func(program string, args ...string) error {
			ran = append([]string{program}, args...)
			return cmdutil.ExitStatus(42)
		}
		code = cli.Run(t.Context(), e, strings.Fields("machine ssh "+args))
		return code, ran
	}
	for args, want := range map[string]string{"web1": "ssh -l root 10.0.0.7", "ada@web1 -- -t top": "ssh -l ada 10.0.0.7 -t top"} {
		if code, ran := ssh(args); code != 42 || !slices.Equal(ran, strings.Fields(want)) {
			t.Errorf("machine ssh %s: exit %d, ran %q", args, code, ran)
		}
	}
	for _, address = range []string{"", "-oProxyCommand=id", "fe80::1%$(id)"} {
		if code, ran := ssh("web1"); code != cmdutil.ExitFailed || ran != nil {
			t.Errorf("address %q: exit %d, ran %q", address, code, ran)
		}
	}
}
