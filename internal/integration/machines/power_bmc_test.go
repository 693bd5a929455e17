package machines_test

import (
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	. "muster.internal/internal/control/controltest"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/power"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/testbed"
)

// A rack is a fleet-owned node with a simulated BMC, which is not confirmed yet. Its methods confirm, Advance
// and powerOff return once the calls that they cause have ended. The clock stands still, so no other call
// begins, and none sees a test's next change to the BMC or the clock only in part.
type rack struct {
	*Server
	uuid, node string
	bmc        *redfish.Server
	power      *redfish.Switch
	stop       func()
	request    api.ConfirmBMCRequest
	hot        atomic.Bool
}

func newRack(p *Server, n int, traits redfish.Traits) *rack {
	agent := p.NewAgent(n)
	r := &rack{Server: p, uuid: agent.UUID, node: agent.Node, power: &redfish.Switch{}}
	p.OK(ErrorOf(p.Admin.ChangeMachines(p.Context(), api.MachineChange{IDs: []string{r.uuid}, Ownership: api.FleetOwned})))
	p.OK(r.power.PowerOn(""))
	r.request = api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Username: "root", Password: "secret"}
	r.bmc = redfish.New(redfish.Config{
		UUID: r.uuid, Username: "root", Password: "secret", Machine: r.power, Traits: traits, IsHot: r.hot.Load, Now: p.Clock,
	})
	l := testbed.Listen(p)
	r.request.Address = l.Addr().String()
	r.request.Fingerprint, r.stop = r.bmc.Serve(l)
	p.Cleanup(r.stop)
	return r
}

// newCheckedRack returns a rack whose BMC is confirmed, and has passed its first health check.
func newCheckedRack(p *Server, traits redfish.Traits) *rack {
	p.Helper()
	r := newRack(p, 1, traits)
	r.OK(r.confirm())
	r.waitForCheck("~")
	return r
}

func (r *rack) confirm() error {
	r.Helper()
	err := ErrorOf(r.Admin.ConfirmBMC(r.Context(), r.uuid, r.request))
	r.waitUntilIdle()
	return err
}

func (r *rack) Advance(d time.Duration) {
	r.Helper()
	r.Server.Advance(d)
	r.waitUntilIdle()
}

func (r *rack) readPower() api.MachinePower {
	r.Helper()
	return Must[api.MachinePower](r)(r.Admin.MachinePower(r.Context(), r.uuid))
}

func (r *rack) requestPowerOff() {
	r.Helper()
	request := api.PowerRequest{Machines: []string{r.uuid}, Action: api.PowerActionOff, Force: true}
	r.OK(ErrorOf(r.Admin.RequestPower(r.Context(), request)))
}

// powerOff returns the error of the operation.
func (r *rack) powerOff() string {
	r.Helper()
	r.requestPowerOff()
	r.waitUntilIdle()
	return r.readPower().Operation.Error
}

func TestAcceptedIdentity(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r, neighbor := newRack(p, 1, redfish.Traits{}), newRack(p, 2, redfish.Traits{})
		wantRefusal := func(r *rack, want string) {
			p.Helper()
			if got := p.WantProblem(r.confirm(), api.CodeConflict); !strings.Contains(got.Error(), want) {
				p.Errorf("got %q, want %q", got, want)
			}
		}
		r.bmc.SetIdentity(neighbor.uuid, "")
		r.request.AcceptIdentity = "1/" + neighbor.uuid
		wantRefusal(r, "is machine "+neighbor.uuid)

		r.bmc.SetIdentity("", "BOARD77")
		r.request.AcceptIdentity = ""
		wantRefusal(r, `"1/BOARD77"`)
		r.request.AcceptIdentity = "1/BOARD77"
		p.WantProblem(ErrorOf(p.Full.ConfirmBMC(p.Context(), r.uuid, r.request)), api.CodeForbidden)
		p.OK(r.confirm())
		neighbor.request = r.request
		wantRefusal(neighbor, "is machine "+r.uuid)
		entries := ToJSON(p, Must[api.Page[api.AuditEntry]](p)(p.Admin.Audit(p.Context(), api.AuditFilter{})))
		if n := strings.Count(entries, `"accept_bmc_identity"`); n != 1 {
			p.Errorf("%d acceptances were audited", n)
		}

		r.bmc.SetIdentity("", "BOARD78")
		if failure := r.powerOff(); !strings.Contains(failure, "the accepted identity is") || !r.power.PoweredOn() {
			p.Errorf("with another board: %q", failure)
		}
		r.bmc.SetIdentity("", "BOARD77")
		if failure := r.powerOff(); failure != "" || r.power.PoweredOn() {
			p.Errorf("with the accepted board: %q", failure)
		}

		// Only another identity counts as a removal, which a restore repeats.
		for want, board := range []string{"BOARD77", "BOARD78"} {
			r.bmc.SetIdentity("", board)
			r.request.AcceptIdentity = "1/" + board
			p.OK(r.confirm())
			entries = ToJSON(p, Must[api.Page[api.AuditEntry]](p)(p.Admin.Audit(p.Context(), api.AuditFilter{})))
			if n := strings.Count(entries, `"remove_bmc"`); n != want {
				p.Errorf("%d removals were audited after confirming %s", n, board)
			}
		}
		r.bmc.SetIdentity(r.uuid, "BOARD79") // its own UUID is no other machine's
		r.request.AcceptIdentity = "1/" + r.uuid + "/BOARD79"
		p.OK(r.confirm())
	})
}

func TestCallersTogetherDoNotLockTheAccount(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		r := newCheckedRack(p, redfish.Traits{LockAfter: 3})
		r.bmc.SetPassword("changed")
		r.requestPowerOff()
		testbed.WaitFor(r, "a refused login", func() bool { return r.query(refusalsQuery) != "0" })
		r.Advance(bmc.LoginPause)
		p.WantProblem(p.Admin.OpenSerialConsole(p.Context(), r.uuid, api.SerialConsoleRequest{}, nil), api.CodeConflict)
		if failure := r.powerOff(); !strings.Contains(failure, "does not log in before") || r.bmc.State().FailedLogins != 2 {
			p.Errorf("got %q and %+v", failure, r.bmc.State())
		}
		r.bmc.SetPassword("secret")
		r.Advance(bmc.LockoutWindow)
		if failure := r.powerOff(); failure != "" {
			p.Errorf("after the pause: %q", failure)
		}
	})
}

var (
	refusalsQuery  = db.Define("test/refusals", `SELECT CAST(COALESCE(MAX(refusals), 0) AS text) FROM bmc_refusals WHERE $1 <> ''`)
	actingQuery    = db.Define("test/acting", `SELECT bmc_id FROM bmcs WHERE server_uuid = $1 AND pending AND leased_until > due_at`)
	refusedAtQuery = db.Define("test/refused-at", `SELECT CAST(COALESCE(MAX(refused_at), 0) AS text) FROM bmc_refusals WHERE $1 <> ''`)
)

// newRefusingRack returns a rack whose BMC has another password now, and has refused one poll.
func newRefusingRack(t *testing.T) *rack {
	r := newCheckedRack(NewServer(t, ""), redfish.Traits{LockAfter: 3})
	r.bmc.SetPassword("changed")
	r.Advance(time.Minute)
	testbed.WaitFor(r, "a refused poll", func() bool { return r.query(refusalsQuery) == "1" })
	return r
}

func TestPollsResumeWhenTheWindowEnds(t *testing.T) {
	t.Parallel()
	r := newRefusingRack(t)
	r.bmc.SetPassword("secret")
	testbed.WaitFor(r, "the refused poll's result", func() bool { return r.readPower().State == api.PowerUnknown })
	for _, backoff := range []time.Duration{1, 2, 4, 8} {
		last := r.readPower().ObservedAt
		r.Advance(backoff * time.Minute)
		testbed.WaitFor(r, "a poll that does not log in", func() bool { return r.readPower().ObservedAt.After(last) })
	}
	r.Advance(bmc.LockoutWindow - 15*time.Minute)
	testbed.WaitFor(r, "the power state", func() bool { return r.readPower().State == api.PowerOn })
}

func TestFenceOutlastsABriefRefusal(t *testing.T) {
	t.Parallel()
	r := newRefusingRack(t)
	r.Advance(bmc.LoginPause - time.Second)
	r.requestPowerOff()
	testbed.WaitFor(r, "the power-off to begin", func() bool { return r.query(actingQuery) != "" })
	r.bmc.SetPassword("secret")
	r.Advance(time.Second)
	if failure := r.readPower().Operation.Error; failure != "" || r.bmc.State().FailedLogins != 1 {
		t.Errorf("got %q and %+v", failure, r.bmc.State())
	}
}

func TestPollsLeaveTheLastAttemptToAFence(t *testing.T) {
	t.Parallel()
	r := newCheckedRack(NewServer(t, ""), redfish.Traits{LockAfter: 3})
	r.bmc.SetPassword("changed")
	r.Advance(2 * power.HealthInterval) // a poll and a health check are due at once
	r.waitForCheck("(warning access; )?~.*keeps the last attempt.*")
	r.Advance(bmc.LockoutWindow - time.Minute)
	testbed.WaitFor(r, "another poll", func() bool { return r.Clock().Sub(r.readPower().ObservedAt) < time.Minute })
	if n := r.bmc.State().FailedLogins; n != 1 {
		t.Fatalf("%d logins were refused", n)
	}

	// After the window, a poll has the first attempt again, and only that.
	first := r.query(refusedAtQuery)
	r.Advance(bmc.LockoutWindow)
	testbed.WaitFor(r, "a second refusal", func() bool { return r.query(refusedAtQuery) != first })
	r.bmc.SetPassword("secret")
	r.Advance(bmc.LoginPause)
	r.OK(ErrorOf(r.Admin.ExpungeNode(t.Context(), r.node, api.ExpungeRequest{Confirm: r.uuid, Reason: "burnt"})))
	testbed.WaitFor(r, "the power-off", func() bool { return !r.power.PoweredOn() })
	if s := r.bmc.State(); s.FailedLogins != 2 || s.Locked {
		t.Errorf("%+v", s)
	}
}

func TestMachinesOfOneEnclosureDoNotLockItsAccount(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		enclosure := newRack(p, 1, redfish.Traits{LockAfter: 3})
		racks := []*rack{enclosure}
		for n := 2; n <= 4; n++ {
			r := newRack(p, n, redfish.Traits{})
			r.request, racks = enclosure.request, append(racks, r)
		}
		var machines []string
		for _, r := range racks {
			enclosure.bmc.SetIdentity(r.uuid, "")
			p.OK(r.confirm())
			r.waitForCheck("~")
			machines = append(machines, r.uuid)
		}
		enclosure.bmc.SetPassword("changed")
		enclosure.Advance(2 * power.HealthInterval)
		for _, r := range racks {
			r.waitForCheck("(warning access; )?~.*keeps the last attempt.*")
		}
		enclosure.Advance(bmc.LoginPause)
		request := api.PowerRequest{Machines: machines, Action: api.PowerActionOff, Force: true}
		p.OK(ErrorOf(p.Admin.RequestPower(p.Context(), request)))
		enclosure.waitUntilIdle()
		if s := enclosure.bmc.State(); s.FailedLogins != 2 || s.Locked {
			p.Errorf("%+v", s)
		}
	})
}

func TestNewPasswordEndsTheWait(t *testing.T) {
	t.Parallel()
	r := newRefusingRack(t)
	r.request.Password = "changed"

	// A poll that comes after the new password was accepted, but before it is stored, must not send the old one.
	r.request.AcceptIdentity = "1/BOARD77"
	WantErrorText(t, r.confirm(), "the accepted identity is")
	r.Advance(time.Minute)

	r.request.AcceptIdentity = ""
	r.OK(r.confirm())
	r.waitForCheck("~")
	if failure := r.powerOff(); failure != "" || r.bmc.State().FailedLogins != 1 {
		t.Errorf("got %q and %+v", failure, r.bmc.State())
	}
}

func TestConfirmationWaitsAfterTwoRefusals(t *testing.T) {
	t.Parallel()
	r := newRefusingRack(t)
	r.Advance(bmc.LoginPause)
	r.powerOff()
	r.request.Password = "changed"
	WantErrorText(t, r.confirm(), "does not log in before")
	if n := r.bmc.State().FailedLogins; n != 2 {
		t.Errorf("%d logins were refused", n)
	}
	r.Advance(bmc.LockoutWindow)
	r.OK(r.confirm())
}

func TestOutdatedPasswordLeavesAnAttemptToAConfirmation(t *testing.T) {
	t.Parallel()
	r := newCheckedRack(NewServer(t, ""), redfish.Traits{LockAfter: 3})
	r.bmc.SetPassword("changed")
	for _, wait := range []time.Duration{time.Minute, bmc.LockoutWindow} {
		before := r.query(refusedAtQuery)
		r.Advance(wait)
		testbed.WaitFor(r, "a refused poll", func() bool { return r.query(refusedAtQuery) != before })
		r.Advance(bmc.LoginPause)
		r.powerOff()
	}
	if n := r.bmc.State().FailedLogins; n != 3 {
		t.Errorf("%d logins were refused, want two in the first window and one in the second", n)
	}
	r.request.Password = "changed"
	r.OK(r.confirm())
}

// newExhaustedRack returns a rack whose BMC has refused the stored password as often as muster tries it.
func newExhaustedRack(t *testing.T) *rack {
	r := newRefusingRack(t)
	r.Advance(bmc.LoginPause)
	r.powerOff()
	r.Advance(2 * time.Minute) // a failed power-off is not repeated at once
	return r
}

func TestFenceGetsALoginAfterAllAttemptsAreUsed(t *testing.T) {
	t.Parallel()
	r := newExhaustedRack(t)
	r.bmc.SetPassword("secret")
	r.OK(ErrorOf(r.Admin.ExpungeNode(t.Context(), r.node, api.ExpungeRequest{Confirm: r.uuid, Reason: "burnt"})))
	testbed.WaitFor(r, "the power-off", func() bool { return !r.power.PoweredOn() })
}

func TestFenceGetsOnlyOneLoginBeyondTheLimit(t *testing.T) {
	t.Parallel()
	r := newExhaustedRack(t)
	r.OK(ErrorOf(r.Admin.ExpungeNode(t.Context(), r.node, api.ExpungeRequest{Confirm: r.uuid, Reason: "burnt"})))
	testbed.WaitFor(r, "the fence to give up", func() bool {
		o := r.readPower().Operation
		return o.RequestedBy == api.SystemCaller.String() && strings.Contains(o.Error, "does not log in before")
	})
	if got, want := r.query(refusalsQuery), "3"; got != want {
		t.Errorf("%s logins were refused, want %s", got, want)
	}
}

func TestOnlyAFenceHasTheSpareAttempt(t *testing.T) {
	t.Parallel()
	r := newCheckedRack(NewServer(t, ""), redfish.Traits{LockAfter: 3})
	r.bmc.SetPassword("changed")
	r.request.Password = "mistyped"
	for range bmc.MaxRefusedLogins {
		r.WantProblem(r.confirm(), api.CodeConflict)
	}
	if failure := r.powerOff(); !strings.Contains(failure, "does not log in before") || r.bmc.State().Locked {
		t.Errorf("got %q and %+v", failure, r.bmc.State())
	}
}

func TestMistypedConfirmationsDoNotLockTheAccount(t *testing.T) {
	ForEachServer(t, func(p *Server) {
		confirmed, unconfirmed := newRack(p, 1, redfish.Traits{LockAfter: 3}), newRack(p, 2, redfish.Traits{LockAfter: 3})
		p.OK(confirmed.confirm())
		confirmed.waitForCheck("~")
		for _, r := range []*rack{confirmed, unconfirmed} {
			r.request.Password = "mistyped"
			for _, want := range []string{"1 attempt left", "no attempt is left until", "does not log in before"} {
				if got := p.WantProblem(r.confirm(), api.CodeConflict); !strings.Contains(got.Error(), want) {
					p.Errorf("got %q, want %q", got, want)
				}
			}
			if s := r.bmc.State(); s.FailedLogins != 2 || s.Locked {
				p.Errorf("%+v", s)
			}
		}
		p.OK(ErrorOf(p.Admin.ExpungeNode(p.Context(), confirmed.node, api.ExpungeRequest{Confirm: confirmed.uuid, Reason: "burnt"})))
		testbed.WaitFor(p, "the power-off", func() bool { return !confirmed.power.PoweredOn() })
	})
}

func TestOperationTakesTheLeaseOfAPoll(t *testing.T) {
	ForEachEngine(t, func(t *testing.T, s *Fixture) {
		SetUpSite(t, s)
		uuid, _ := poweredNode(t, s, 1)
		now := StartTime.Add(time.Minute)
		poll := LeaseBMCs(t, s, now, 1)[0]
		r := api.PowerRequest{Machines: []string{uuid}, Action: api.PowerActionOff, Force: true}
		noImpacts := func([]string) []api.Impact { return nil }
		MustSucceed(t, ErrorOf(s.Power.QueueRequest(t.Context(), now, Ada, r, nil, noImpacts)))
		LeaseBMCs(t, s, now, 1)
		MustSucceed(t, s.Power.ReleaseBMC(t.Context(), now, poll, power.PowerObservation{State: api.PowerOff, At: now}, ""))
		if b := StoredBMC(t, s, uuid); b.State == api.PowerOff || !b.LeasedUntil.After(now) {
			t.Errorf("the poll's result was kept, or ended the operation's lease: %+v", b)
		}
	})
}

// The clock stands still, so no lease expires. The poll's request blocks the BMC, and would last for 30 seconds.
// Only an earlier power-off proves that the poll was stopped, so an attempt that took longer is repeated.
func TestFenceStopsAPollThatHangs(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		path  string
		after time.Duration
	}{"power": {"/Systems/1", time.Minute}, "health": {"/Thermal", 2 * power.HealthInterval}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testbed.WaitFor(t, "a power-off before the poll's request times out", func() bool {
				r := newCheckedRack(NewServer(t, ""), redfish.Traits{})
				var polling atomic.Bool
				r.bmc.SetFaults(redfish.Faults{Intercept: func(req *http.Request) *redfish.Answer {
					if strings.HasSuffix(req.URL.Path, c.path) && polling.CompareAndSwap(false, true) {
						return &redfish.Answer{Hang: true}
					}
					return nil
				}})
				began := time.Now()
				r.Server.Advance(c.after)
				testbed.WaitFor(r, "a poll", polling.Load)
				r.OK(ErrorOf(r.Admin.ExpungeNode(t.Context(), r.node, api.ExpungeRequest{Confirm: r.uuid, Reason: "burnt"})))
				testbed.WaitFor(r, "the power-off", func() bool { return !r.power.PoweredOn() })
				return time.Since(began) < 30*time.Second
			})
		})
	}
}
