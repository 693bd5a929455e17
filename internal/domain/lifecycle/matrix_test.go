package lifecycle

import (
	"reflect"
	"strings"
	"testing"

	"muster.internal/api"
)

// nodeProducts is the handwritten expected result of each event for each node policy
// and state. States are i (initializing), s (in service), q (quiesced) and d
// (decommissioned). Policies are S, N, Q, R and E, in column order. A cell holds the
// resulting policy and state, = for no change, or - for a refusal. All facts are true,
// so only policy and state cause refusals.
const nodeProducts = `
                  in_service          no_provision        quiesce             graceful_remove     expunged
                  i   s   q   d       i   s   q   d       i   s   q   d       i   s   q   d       i   s   q   d
no_provision      Ni  Ns  Nq  Nd      =   =   =   =       Ni  Ns  Nq  Nd      -   -   -   -       -   -   -   -
quiesce           Qi  Qs  Qq  Qd      Qi  Qs  Qq  Qd      =   =   =   =       -   -   -   -       -   -   -   -
resume            =   =   =   =       Si  Ss  Sq  Sd      Si  Ss  Sq  Sd      Si  Ss  Sq  -       -   -   -   -
graceful_remove   Ri  Rs  Rq  Rd      Ri  Rs  Rq  Rd      Ri  Rs  Rq  Rd      =   =   =   =       -   -   -   -
expunge           Ei  Es  Eq  Ed      Ei  Es  Eq  Ed      Ei  Es  Eq  Ed      Ei  Es  Eq  -       =   =   =   =
confirm           Ss  =   -   -       Ns  =   -   -       Qs  =   -   -       Rs  =   -   -       -   =   -   -
quiesced          -   -   =   -       -   -   =   -       Qq  Qq  =   -       -   -   =   -       -   -   =   -
resumed           -   =   Ss  -       -   =   Ns  -       -   =   -   -       -   =   Rs  -       -   =   -   -
decommission_node -   -   -   =       -   -   -   =       -   -   -   =       Rd  Rd  Rd  =       Ed  Ed  Ed  =
`

// diskProducts is the same for a disk of an active node. The first column is a disk
// that was never adopted.
const diskProducts = `
                  none                in_service          graceful_remove     expunged
                  -                   s   d               s   d               s   d
adopt_disk        Ss                  =   =               -   Ss              -   Ss
remove_disk       -                   Rs  Rd              =   =               -   -
keep_disk         -                   =   =               Ss  -               -   -
expunge_disk      -                   Es  Ed              Es  -               =   =
decommission_disk -                   -   =               Rd  =               Ed  =
`

// allTrueFacts returns Facts with every field set.
func allTrueFacts() (f Facts) {
	for v, i := reflect.ValueOf(&f).Elem(), 0; i < v.NumField(); i++ {
		v.Field(i).SetBool(true)
	}
	return f
}

// cells parses a table, skipping its header.
func cells(table string) map[api.Event][]string {
	all := map[api.Event][]string{}
	for _, line := range strings.Split(strings.TrimSpace(table), "\n")[2:] {
		words := strings.Fields(line)
		all[api.Event(words[0])] = words[1:]
	}
	return all
}

func outcome(err error, same bool, policy, state string) string {
	switch {
	case err != nil:
		return "-"
	case same:
		return "="
	}
	return policy + state
}

func TestNodeProducts(t *testing.T) {
	policies := []api.NodePolicy{api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce, api.PolicyGracefulRemove, api.PolicyExpunged}
	states := []api.NodeState{api.NodeInitializing, api.NodeInService, api.NodeQuiesced, api.NodeDecommissioned}
	policyLetter := map[api.NodePolicy]string{policies[0]: "S", policies[1]: "N", policies[2]: "Q", policies[3]: "R", policies[4]: "E"}
	stateLetter := map[api.NodeState]string{states[0]: "i", states[1]: "s", states[2]: "q", states[3]: "d"}
	table := cells(nodeProducts)
	if len(table) != 9 {
		t.Fatalf("the table has %d requests", len(table))
	}
	for e, want := range table {
		for n, cell := range want {
			p, s := policies[n/len(states)], states[n%len(states)]
			old := State{Registration: api.Approved, Credential: Live, NodePolicy: p, NodeState: s, Machine: api.MachineKnown}
			if s == api.NodeDecommissioned || p == api.PolicyExpunged {
				old.Registration, old.Credential = api.Disabled, NoCredential
			}
			if p == api.PolicyExpunged {
				old.Tombstone = Tombstoned
			}
			next, err := Apply(old, e, -1, allTrueFacts())
			if got := outcome(err, next.NodePolicy == p && next.NodeState == s, policyLetter[next.NodePolicy], stateLetter[next.NodeState]); got != cell {
				t.Errorf("%s on a node with state %s and policy %s = %s, want %s (%v)", e, s, p, got, cell, err)
			}
		}
		if n := len(policies) * len(states); len(want) != n {
			t.Errorf("%s: %d cells, want %d", e, len(want), n)
		}
	}
}

func TestDiskProducts(t *testing.T) {
	disks := []Disk{{}}
	for _, p := range []api.DiskPolicy{api.DiskPolicyInService, api.DiskPolicyGracefulRemove, api.DiskPolicyExpunged} {
		disks = append(disks, Disk{Policy: p, State: api.DiskInService}, Disk{Policy: p, State: api.DiskDecommissioned})
	}
	policyLetter := map[api.DiskPolicy]string{api.DiskPolicyInService: "S", api.DiskPolicyGracefulRemove: "R", api.DiskPolicyExpunged: "E"}
	stateLetter := map[api.DiskState]string{api.DiskInService: "s", api.DiskDecommissioned: "d"}
	table := cells(diskProducts)
	if len(table) != 5 {
		t.Fatalf("the table has %d requests", len(table))
	}
	for e, want := range table {
		if len(want) != len(disks) {
			t.Fatalf("%s: %d cells, want %d", e, len(want), len(disks))
		}
		for n, d := range disks {
			old := State{Registration: api.Approved, Credential: Live, NodePolicy: api.PolicyInService, NodeState: api.NodeInService, Machine: api.MachineKnown, Disks: []Disk{d}}
			next, err := Apply(old, e, 0, allTrueFacts())
			is := next.Disks[0]
			if got := outcome(err, is.Policy == d.Policy && is.State == d.State, policyLetter[is.Policy], stateLetter[is.State]); got != want[n] {
				t.Errorf("%s on a disk with state %s and policy %s = %s, want %s (%v)", e, d.State, d.Policy, got, want[n], err)
			}
		}
	}
}
