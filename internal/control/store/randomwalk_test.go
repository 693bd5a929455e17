package store_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"muster.internal/api"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/nodes"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/testbed"
)

// TestRandomWalks applies random events to a few machines that share NICs. Every call
// must succeed or fail with a known code, the invariants must hold, and the stored
// state must follow the lifecycle rules.
func TestRandomWalks(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		w := &randomWalk{s: s, outer: t, steps: 25, reader: s.Planning.NewFleetReader()}
		maxWalks := SampleSize(20, 40)
		if s.Shared() || !testbed.Thorough() {
			maxWalks = 10 // on PostgreSQL the rules are the same, and each walk is slower
		}
		if testbed.Soak("soak-store") {
			w.steps, maxWalks = 60, 100
		}
		walks, failed := 0, false
		rapid.Check(t, func(r *rapid.T) {
			// After a failure, every walk runs, so that rapid can shrink it.
			if walks >= maxWalks && !failed {
				return
			}
			failedBefore := failed
			failed = true // stays set if the walk ends with Fatal
			w.run(r)
			walks++
			failed = failedBefore || r.Failed()
		})
		CheckStore(t, s)
		t.Logf("%d events, %d rejected", w.done+w.refused, w.refused)
		if w.done == 0 || w.refused == 0 {
			t.Errorf("the walks had %d accepted and %d rejected events, want some of each", w.done, w.refused)
		}
	})
}

type randomWalk struct {
	s             *Fixture
	outer         *testing.T
	steps         int
	done, refused int

	reader   *planning.FleetReader
	now      time.Time
	boxes    []Machine
	sessions map[string]string
	secrets  map[string]*CapturedSecrets
	replies  map[string]api.RegisterReply
	offset   int
}

func (w *randomWalk) run(r *rapid.T) {
	// Each walk uses its own machines in the shared store.
	w.offset += 3
	w.now = StartTime.Add(time.Duration(w.offset) * time.Hour)
	w.boxes = []Machine{MachineNo(w.offset), MachineNo(w.offset + 1)}
	twin := MachineNo(w.offset + 2)
	twin.UUID = w.boxes[0].UUID // two machines, one UUID
	w.boxes = append(w.boxes, twin)
	w.sessions, w.secrets, w.replies = map[string]string{}, map[string]*CapturedSecrets{}, map[string]api.RegisterReply{}
	expunged := map[string]bool{} // ever expunged: the key stays revoked after a readmit
	for range rapid.IntRange(1, w.steps).Draw(r, "steps") {
		b := w.boxes[rapid.IntRange(0, 2).Draw(r, "machine")]
		w.now = w.now.Add(time.Duration(rapid.IntRange(0, 1200).Draw(r, "seconds")) * time.Second)
		// An event affects the machine's own records, and some events add one.
		before, own := w.machineState(b.UUID)
		more, with := w.machineState(b.UUID, b.MAC)
		name, err := w.randomEvent(r, b)
		CheckFleetCache(w.outer, w.s, w.reader, w.now)
		after, _ := w.machineState(b.UUID, own...)
		afterMore, _ := w.machineState(b.UUID, with...)
		if !reachable(before, after, stepsOf(name)) && !reachable(more, afterMore, stepsOf(name)) {
			r.Fatalf("%s on %s (%v) led from %+v to %+v, which the lifecycle rules do not allow", name, b.UUID, err, before, after)
		}
		switch {
		case err == nil:
			w.done++
			expunged[b.UUID] = expunged[b.UUID] || name == "expunge"
		case api.IsCode(err, api.CodeConflict), api.IsCode(err, api.CodeNotFound), api.IsCode(err, api.CodeInvalid), api.IsCode(err, api.CodeUnauthenticated):
			w.refused++
		case name == "authenticate" && expunged[b.UUID] && api.IsCode(err, api.CodeGone):
			w.refused++
		default:
			r.Fatalf("%s on %s: %v", name, b.UUID, err)
		}
	}
	CheckInvariants(w.outer, w.s.ReadPool())
	if w.outer.Failed() {
		r.Fatal("an invariant was violated")
	}
}

// eventsByCall lists the lifecycle events that each call may apply, in any order.
var eventsByCall = map[string][]api.Event{
	"sight":          {lifecycle.Sight, lifecycle.Admit, lifecycle.StartProbe, lifecycle.Dismiss},
	"announce":       {lifecycle.Void, lifecycle.Announce},
	"survey":         {lifecycle.Survey},
	"approve_setup":  {lifecycle.ApproveSetup},
	"take":           {lifecycle.Take},
	"setup_complete": {lifecycle.SetupComplete},
	"setup_failed":   {lifecycle.SetupFailed},
	"refresh":        {lifecycle.Refresh, lifecycle.Confirm},
	"disable":        {lifecycle.Disable},
	"cancel_setup":   {lifecycle.CancelSetup},
	"delete":         {lifecycle.Delete},
	"factory_reset":  {lifecycle.FactoryReset},
	"readmit":        {lifecycle.Readmit},
	"expunge":        {lifecycle.Expunge},
	"node":           {lifecycle.NoProvision, lifecycle.Quiesce, lifecycle.Resume, lifecycle.GracefulRemove},
	"register":       {lifecycle.Register},
	"window":         {},
	"redeem":         {lifecycle.Redeem},
	"deliver":        {lifecycle.Approve, lifecycle.Deliver},
	"approve":        {},
	"authenticate":   {},
	"enroll":         {lifecycle.Enroll},
	"decommission":   {lifecycle.Decommission},
	"reactivate":     {lifecycle.Reactivate, lifecycle.JoinNIC},
	"expire": {
		lifecycle.Expire, lifecycle.ExpireCode, lifecycle.ExpireKey, lifecycle.ExpireProbe,
		lifecycle.Confirm, lifecycle.Quiesced, lifecycle.Resumed, lifecycle.DecommissionNode,
	},
}

// sequenceByCall lists further events that a call may apply to one boot record, but only together and in this order.
var sequenceByCall = map[string][]api.Event{
	"approve_setup": {lifecycle.Reactivate, lifecycle.Enroll},       // enables the NIC of a forgotten machine
	"refresh":       {lifecycle.Decommission, lifecycle.Reactivate}, // resets the record of a node with its own operating system
}

// stepsOf returns the steps that a call may take. A step is a sequence of events.
func stepsOf(call string) [][]api.Event {
	steps := slices.Collect(slices.Chunk(eventsByCall[call], 1))
	if sequence, ok := sequenceByCall[call]; ok {
		steps = append(steps, sequence)
	}
	return steps
}

// machineState returns the machine's lifecycle state, including the records of its NICs and of
// macs, and those records' MAC addresses.
func (w *randomWalk) machineState(uuid string, macs ...string) (st lifecycle.State, of []string) {
	if err := w.s.Write(w.outer.Context(), "looking", w.now, Ada, func(t *store.Tx) error {
		m, err := t.LoadMachine(uuid, macs...)
		if err != nil {
			return err
		}
		slices.SortFunc(m.BootRecords, func(a, b *store.BootRecord) int { return strings.Compare(a.MAC, b.MAC) })
		st, of = m.State(), nil
		for _, r := range m.BootRecords {
			of = append(of, r.MAC)
		}
		return nil
	}); err != nil {
		w.outer.Fatal(err)
	}
	st.Disks = nil // they depend on the plan
	return st, of
}

// reachable reports whether some of the steps, each taken at most once and under any
// external facts, lead from one state to the other.
func reachable(from, to lifecycle.State, steps [][]api.Event) bool {
	if from.Equal(to) {
		return true
	}
	for i, step := range steps {
		rest := slices.Delete(slices.Clone(steps), i, i+1)
		info, _ := lifecycle.Lookup(step[0])
		members := []int{-1}
		if info.Subject == lifecycle.BootRecords {
			members = members[:0]
			for m := range from.Boots {
				members = append(members, m)
			}
		}
		for _, m := range members {
			for _, f := range externalFacts {
				next, err := applyStep(from, step, m, f)
				if err == nil && !next.Equal(from) && reachable(next, to, rest) {
					return true
				}
			}
		}
	}
	return false
}

func applyStep(state lifecycle.State, step []api.Event, member int, facts lifecycle.Facts) (lifecycle.State, error) {
	for _, event := range step {
		next, err := lifecycle.Apply(state, event, member, facts)
		if err != nil {
			return state, err
		}
		state = next
	}
	return state, nil
}

// externalFacts lists the external facts to try: all true, and with each fact that can block
// a transition false.
var externalFacts = func() []lifecycle.Facts {
	all := lifecycle.Facts{
		Attempt: true, Session: true, SessionAlive: true, SessionOver: true, OtherSession: true, OtherKey: true, Proof: true,
		Surveyed: true, PlanSeen: true, Layout: true, Confirmed: true, EnrollmentImage: true, Code: true, SameMachine: true, Overdue: true,
		WindowOpen: true, Admitted: true, TokenValid: true, MayReplace: true, AutoEnroll: true, OnAllowlist: true,
		TagWanted: true, NetworkKnown: true, AddressFree: true, NothingPlaced: true, NoReservation: true, NoMove: true,
		Acknowledged: true, Inventory: true, NothingRuns: true, Unclaimed: true, HostConfirmed: true,
		CaseAllows: true, Incumbent: true, UniqueUUID: true, Unwanted: true,
	}
	notListed := all
	notListed.OnAllowlist = false
	noWindow := all
	noWindow.WindowOpen = false
	return []lifecycle.Facts{all, notListed, noWindow}
}()

func (w *randomWalk) nodeOf(uuid string) string {
	ns, err := api.All(w.outer.Context(), w.s.Nodes.ListNodes, api.NodeFilter{})
	if err != nil {
		w.outer.Fatal(err)
	}
	id := "none"
	for _, n := range ns {
		if n.ServerUUID == uuid {
			id = n.ID
		}
	}
	return id
}

func (w *randomWalk) randomEvent(r *rapid.T, b Machine) (string, error) {
	s, ctx, now := w.s, w.outer.Context(), w.now
	attempt := int64(0)
	if reg, err := s.Registration.Registration(ctx, b.UUID); err == nil {
		attempt = reg.SetupAttempt
		if isStale := rapid.IntRange(0, 4).Draw(r, "stale") == 4; isStale {
			attempt--
		}
	}
	session := w.sessions[b.MAC]
	k := w.secrets[b.MAC]
	if k == nil {
		k = &CapturedSecrets{}
		w.secrets[b.MAC] = k
	}
	switch rapid.IntRange(0, 23).Draw(r, "event") {
	case 0, 1:
		_, err := s.At(now, BooterCaller).ReportSightings(ctx, "b1", []api.Sighting{{MAC: b.MAC}})
		return "sight", err
	case 2, 3:
		if session == "" || rapid.IntRange(0, 3).Draw(r, "reconnect") == 0 {
			session = fmt.Sprintf("%s-%d", b.MAC, now.UnixNano())
			w.sessions[b.MAC] = session
		}
		_, err := s.Registration.SaveAnnouncement(ctx, now, BooterCaller, b.Announcement(session))
		return "announce", err
	case 4, 5:
		return "survey", s.Registration.RecordSurvey(ctx, now, BooterCaller, b.UUID, api.Survey{Session: session, Disks: b.Disks()})
	case 6, 7:
		a := BuildApproval(ctx, s, b, now)
		_, err := s.Registration.SaveApproval(ctx, now, Ada, b.UUID, a)
		return "approve_setup", err
	case 8:
		_, err := s.Registration.IssueBundle(ctx, now, BooterCaller, b.UUID, api.TakeRequest{Attempt: attempt, Session: session}, k.Seal)
		return "take", err
	case 9:
		outcome := api.SetupOutcome{Attempt: attempt, Proof: k.Proof(b, attempt), MACs: []string{b.MAC}}
		return "setup_complete", s.At(now, BooterCaller).SetupComplete(ctx, b.UUID, outcome)
	case 10:
		return "setup_failed", s.At(now, BooterCaller).SetupFailed(ctx, b.UUID, api.SetupOutcome{Attempt: attempt, Reason: "no luck"})
	case 11:
		c, err := s.CallerOf(ctx, now, k.APIKey, "")
		if err != nil {
			return "authenticate", err
		}
		_, err = s.At(now, c).Refresh(ctx, api.RefreshRequest{Attempt: attempt, Sysinfo: b.Sysinfo()})
		return "refresh", err
	case 12:
		e := rapid.SampledFrom([]api.Event{lifecycle.Disable, lifecycle.CancelSetup}).Draw(r, "verb")
		_, err := s.At(now, Ada).TransitionRegistration(ctx, b.UUID, e)
		return string(e), err
	case 13:
		return "delete", s.At(now, Ada).DeleteRegistration(ctx, b.UUID, b.UUID)
	case 14:
		reply, err := s.Registration.SaveRegistration(ctx, now, Anonymous, b.RegisterRequest())
		if err == nil {
			w.replies[b.UUID] = reply
		}
		return "register", err
	case 15:
		_, err := s.At(now, Ada).ApproveCode(ctx, api.CodeApproval{Code: w.replies[b.UUID].ApprovalCode})
		if err != nil {
			return "approve", err
		}
		st, err := s.Registration.PollRegistration(ctx, now, Anonymous, w.replies[b.UUID].PollToken)
		if st.APIKey != "" {
			k.APIKey = st.APIKey
		}
		return "deliver", err
	case 17:
		if rapid.Bool().Draw(r, "open") {
			count := rapid.IntRange(1, 3).Draw(r, "slots")
			_, err := s.At(now, Ada).OpenWindow(ctx, api.AutoApproveWindow, api.OpenWindowRequest{Duration: 600, Count: &count})
			return "window", err
		}
		return "window", s.At(now, Ada).CloseWindow(ctx, api.AutoApproveWindow)
	case 18:
		n := api.IssueEnrollmentTokenRequest{}
		if reg, err := s.Registration.Registration(ctx, b.UUID); err == nil && rapid.Bool().Draw(r, "named") {
			n.AsNode = reg.NodeID
		}
		tok, secret, err := s.Registration.CreateEnrollmentToken(ctx, now, Ada, n)
		if err != nil {
			return "window", err
		}
		reply, err := s.Registration.RedeemToken(ctx, now, Anonymous, b.EnrollRequest(tok, secret, 0))
		if err == nil {
			k.APIKey = reply.APIKey
		}
		return "redeem", err
	case 16:
		e := rapid.SampledFrom([]api.Event{lifecycle.Enroll, lifecycle.Decommission, lifecycle.Reactivate}).Draw(r, "record")
		_, err := s.At(now, Ada).TransitionBootRecord(ctx, b.MAC, e)
		return string(e), err
	case 19:
		_, err := s.At(now, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.FactoryReset)
		return "factory_reset", err
	case 20:
		if rapid.IntRange(0, 2).Draw(r, "mercy") > 0 {
			_, err := s.At(now, Ada).TransitionRegistration(ctx, b.UUID, lifecycle.Readmit)
			return "readmit", err
		}
		_, err := s.Nodes.SaveExpunge(ctx, now, Ada, w.nodeOf(b.UUID), api.ExpungeRequest{Confirm: b.UUID, Reason: "gone"})
		return "expunge", err
	case 21:
		e := rapid.SampledFrom(nodes.OperatorEvents).Draw(r, "policy")
		_, err := s.At(now, Ada).TransitionNode(ctx, w.nodeOf(b.UUID), e)
		return "node", err
	}
	_, err := s.Expiry.Expire(ctx, now)
	return "expire", err
}
