package agent

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
)

// withNetwork returns newDeclaration with a network of the given MTU, or none for 0.
func withNetwork(generation int64, mtu int) *resource.Declaration {
	d := newDeclaration(generation, "")
	if mtu != 0 {
		nics := map[string]resource.Ethernet{"eno1": {LinkSettings: resource.LinkSettings{MTU: resource.Number(mtu)}}}
		d.Resources = append(d.Resources, resource.Resource{Network: &resource.Network{Ethernets: nics}})
	}
	return d
}

func TestNetworkChangeIsAlwaysConfirmed(t *testing.T) {
	for _, c := range []struct {
		name          string
		before, after int
		want          string
	}{{"added", 0, 9000, "1"}, {"changed", 1500, 9000, "1"}, {"removed", 9000, 0, "1"}, {"unchanged", 9000, 9000, "2"}} {
		l := newFakeLink(func(l *fakeLink, call string, generation int64) (api.LinkResponse, error) {
			if l.state == "2" {
				return api.LinkResponse{}, errUnreachable
			}
			return serving(withNetwork(2, c.after))(l, call, generation)
		})
		l.saved = stateWith(withNetwork(1, c.before))
		l.saved.PendingConfirm = nil
		if runAgent(l); l.state != c.want {
			t.Errorf("%s: declaration %s is in effect, want %s", c.name, l.state, c.want)
		}
	}
}

func TestOnlyTheNetworksFailureRevertsIt(t *testing.T) {
	for ref, want := range map[resource.Ref]string{resource.NetworkRef: "1", "file:/a": "2"} {
		for _, scope := range [][]resource.Ref{nil, {"file:/b"}} {
			next := withNetwork(2, 9000)
			if scope != nil { // another module's
				next.Confirm, next.Parts = "5m", []resource.Part{{ID: "p", Confirm: "5m", Resources: scope}}
			}
			l := newFakeLink(serving(next))
			l.saved = stateWith(withNetwork(1, 1500))
			l.saved.PendingConfirm = nil
			if runAgent(failingLink{l, resource.Line{Ref: ref, Outcome: resource.OutcomeFailed}, []string{"2"}}); l.state != want {
				t.Errorf("%s failed with scope %v: declaration %s is in effect, want %s", ref, scope, l.state, want)
			}
		}
	}
}

// A network that fails is left half applied, unlike most resources.
func TestFailedNetworkIsAlwaysUndone(t *testing.T) {
	const good, ref = `resources: [{network: {ethernets: {eno1: {mtu: 1500}}}}]`, resource.NetworkRef
	halfApplied := func() resource.State {
		return resource.State{resource.FieldType: "network", resource.FieldContent: "bad", "eno1.link": "no carrier"}
	}
	m := newFake()
	l := newLedger(m.powerSupply)
	m.broken[ref] = "no carrier"
	apply(t, m, l, good)
	m.resources[ref], m.broken[ref] = halfApplied(), ""
	if apply(t, m, l, "resources: []"); m.resources[ref] != nil {
		t.Fatalf("a first network that failed was not removed: %v", m.resources[ref])
	}
	apply(t, m, l, good)
	want := maps.Clone(m.resources[ref])
	for attempt := range 4 {
		m.resources[ref] = halfApplied()
		if apply(t, m, l, good); !maps.Equal(m.resources[ref], want) {
			t.Fatalf("attempt %d was not reverted: %v", attempt+1, m.resources[ref])
		}
	}
}

// Otherwise it would be confirmed now, and applied later without a way back.
func TestNetworkThatWasNotAppliedIsReverted(t *testing.T) {
	for name, c := range map[string]struct {
		line   resource.Line
		states []string
	}{
		"skipped":        {resource.Line{Ref: resource.NetworkRef, Outcome: resource.OutcomeUnknown}, []string{"2"}},
		"failing before": {resource.Line{Ref: resource.NetworkRef, Outcome: resource.OutcomeFailed}, []string{"1", "2"}},
		"aborted":        {resource.Line{Ref: resource.DeclarationRef, Outcome: resource.OutcomeFailed}, []string{"2"}},
	} {
		l := newFakeLink(serving(withNetwork(2, 9000)))
		l.saved = stateWith(withNetwork(1, 1500))
		l.saved.PendingConfirm = nil
		if runAgent(failingLink{l, c.line, c.states}); l.state != "1" {
			t.Errorf("%s: declaration %s is in effect", name, l.state)
		}
	}
}

func TestFailedRevertOfNetworkIsRetriedSoon(t *testing.T) {
	l := newFakeLink(serving(withNetwork(2, 9000)))
	l.saved = stateWith(withNetwork(1, 1500))
	l.saved.PendingConfirm, l.ends = nil, l.now.Up+3*time.Minute
	runAgent(failingLink{l, resource.Line{Ref: resource.NetworkRef, Outcome: resource.OutcomeFailed}, []string{"1", "2"}})
	if log := strings.Join(l.log, "\n"); !regexp.MustCompile(`(?s)apply 1 revert.*apply 1 timer`).MatchString(log) {
		t.Errorf("no second attempt within 3 minutes:\n%s", log)
	}
}

// A trialRecorder records, for each apply, its MTU and whether its network was on trial.
type trialRecorder struct {
	failingLink
	applies *[]string
}

func (l trialRecorder) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	*l.applies = append(*l.applies, fmt.Sprint(d.Network().Ethernets["eno1"].MTU, " ", d.NetworkOnTrial))
	return l.failingLink.Apply(d, trigger)
}

// The driver may refuse a network that is on trial, and so must never take a revert or a repair for one.
func TestOnlyAChangedNetworkIsOnTrial(t *testing.T) {
	l := newFakeLink(serving(withNetwork(2, 9000)))
	l.saved = stateWith(withNetwork(1, 1500))
	l.saved.PendingConfirm = nil
	var applies []string
	refusal := resource.Line{Ref: resource.NetworkRef, Outcome: resource.OutcomeFailed}
	runAgent(trialRecorder{failingLink{l, refusal, []string{"2"}}, &applies})
	slices.Sort(applies)
	if got, want := slices.Compact(applies), []string{"1500 false", "9000 true"}; !slices.Equal(got, want) {
		t.Errorf("the applies were %q, want %q", got, want)
	}
}
