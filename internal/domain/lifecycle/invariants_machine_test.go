package lifecycle

import (
	"muster.internal/api"
)

// Invariants of transitions of a registration and its dependent lifecycles.
var machineSteps = []stepInvariant{
	{"setting_up is entered only by an operator's approve-setup from awaiting_setup", func(s *step) bool {
		return s.enters(api.SettingUp) && (s.e != ApproveSetup || s.info.By != Operator || s.old.Registration != api.AwaitingSetup)
	}},
	{"an approval requires a live session, a survey, a layout, a reviewed plan and a confirmed serial", func(s *step) bool {
		return s.e == ApproveSetup && !(s.f.SessionAlive && s.f.Surveyed && s.f.Layout && s.f.PlanSeen && s.f.Confirmed)
	}},
	{"an approval starts one setup: key reserved, bundle ready, the policy's image pinned", func(s *step) bool {
		return s.e == ApproveSetup && !(s.enters(api.SettingUp) && s.next.Credential == Reserved && s.next.Bundle == BundleReady &&
			(s.next.Image == Assigned) == s.f.EnrollmentImage)
	}},
	{"the bundle is taken once, by the booter, for the approved attempt and session", func(s *step) bool {
		taken := s.old.Bundle != BundleTaken && s.next.Bundle == BundleTaken
		return (taken || s.e == Take) && !(taken && s.e == Take && s.info.By == Booter && s.old.Bundle == BundleReady && s.f.Attempt && s.f.Session)
	}},
	{"a permit is given only to the approved attempt", func(s *step) bool {
		return s.is(PermitWrite, PermitReboot) && !s.f.Attempt
	}},
	{"a setup that asks may write and then reboot, and gets each permit only by asking", func(s *step) bool {
		switch {
		case s.next.Permit == s.old.Permit:
			return false
		case s.next.Permit == api.PermitWrite:
			return s.e != PermitWrite || s.old.Permit != NoPermit
		case s.next.Permit == api.PermitReboot:
			return s.e != PermitReboot || s.old.Permit != api.PermitWrite
		case s.next.Permit == api.PermitUnasked:
			return s.e != Take
		}
		return !s.leaves(api.SettingUp)
	}},
	{"handing out a setup begins it exactly if the machine cannot ask", func(s *step) bool {
		return s.e == Take && (s.next.Permit == api.PermitUnasked) == s.f.Asks
	}},
	{"a key becomes active only on delivery: by bundle, poll or token", func(s *step) bool {
		return s.old.Credential != Live && s.next.Credential == Live && !s.is(Take, Deliver, Redeem, TakeOver)
	}},
	{"a polled key is delivered once, to the poller", func(s *step) bool {
		return s.e == Deliver && !(s.info.By == Poller && s.old.Credential == Undelivered && s.next.Credential == Live)
	}},
	{"a setup ends approved with a key, or in awaiting_setup without one", func(s *step) bool {
		return s.leaves(api.SettingUp) && !(s.next.Registration == api.Approved && s.next.Credential == Live ||
			s.next.Registration == api.AwaitingSetup && s.next.Credential == NoCredential)
	}},
	{"a setup is approved by its proof, or by its own key, for its attempt, after the bundle was taken", func(s *step) bool {
		return s.leaves(api.SettingUp) && s.next.Registration == api.Approved &&
			!(s.f.Attempt && s.old.Bundle == BundleTaken && (s.e == SetupComplete && s.info.By == Booter && s.f.Proof || s.e == Refresh && s.info.By == Host))
	}},
	{"a report of another attempt, or without proof, is refused", func(s *step) bool {
		return s.is(SetupComplete, SetupFailed) && !s.f.Attempt || s.e == SetupComplete && !s.f.Proof
	}},
	{"a setup is aborted only by a failure report for its attempt, a timeout, an impostor or an operator", func(s *step) bool {
		back := s.leaves(api.SettingUp) && s.next.Registration == api.AwaitingSetup
		return back && !(s.e == SetupFailed && s.info.By == Booter && s.f.Attempt || s.e == Expire && s.info.By == Clock && s.f.Overdue ||
			s.e == CancelSetup && s.info.By == Operator || s.e == Void && s.info.By == Control && (s.f.OtherSession || s.f.SessionOver))
	}},
	{"reconnecting with the same key after the bundle was taken does not void a setup", func(s *step) bool {
		return s.e == Void && s.old.Bundle == BundleTaken && !s.f.OtherKey
	}},
	{"the end of a bus session after the bundle was taken does not void a setup", func(s *step) bool {
		return s.e == Void && s.old.Bundle == BundleTaken && !s.f.OtherSession
	}},
	{"a machine becomes approved by its approval code, its token, a window, or its setup", func(s *step) bool {
		return s.enters(api.Approved) && !(s.old.Registration == api.SettingUp || s.e == Approve && s.info.By == Operator && s.old.Registration == api.Pending ||
			s.is(Redeem, TakeOver) && s.info.By == Redeemer || s.e == Register && s.info.By == Anonymous)
	}},
	{"a window approves only new or pending machines that were never disabled or expunged", func(s *step) bool {
		return s.e == Register && s.enters(api.Approved) && !(s.f.WindowOpen && s.old.Past == NoPast && s.old.Tombstone == NoTombstone &&
			among(s.old.Registration, NoRegistration, api.Pending) && gone(s.old) && s.next.Code == NoCode && s.next.Credential == Undelivered)
	}},
	{"an open window approves every eligible machine", func(s *step) bool {
		return s.e == Register && s.f.WindowOpen && s.old.Past == NoPast && s.old.Registration != api.Disabled && !s.enters(api.Approved)
	}},
	{"a valid token approves a new, pending or disabled machine once and activates its key", func(s *step) bool {
		want := *s.old
		want.Registration, want.Credential, want.Code, want.Past, want.Machine = api.Approved, Live, NoCode, NoPast, api.MachineKnown
		want.NodePolicy, want.NodeState = s.next.NodePolicy, s.next.NodeState
		return s.e == Redeem && !(s.info.By == Redeemer && s.f.TokenValid && s.f.SameMachine && s.old.Tombstone == NoTombstone && s.next.Equal(want) &&
			(among(s.old.Registration, NoRegistration, api.Pending, api.Disabled) ||
				s.f.MayReplace && s.old.Registration == api.Approved && s.next.NodePolicy == s.old.NodePolicy && s.next.NodeState == s.old.NodeState))
	}},
	{"enrollment has the predicted outcome", func(s *step) bool {
		if s.old.Registration != api.Approved && !s.enters(api.Approved) || !s.is(Register, Redeem, Approve, SetupComplete, Refresh) || s.e == Refresh && !s.enters(api.Approved) || s.already() {
			return false
		}
		was, is := PredictEnrollment(*s.old, s.f.MayReplace), s.next.NodeState == s.old.NodeState && s.next.NodePolicy == s.old.NodePolicy
		return was.Refused() || (was == AsSame) != is
	}},
	{"a predicted refusal is refused", func(s *step) bool {
		return s.is(Register, Redeem, Approve) && PredictEnrollment(*s.old, s.f.MayReplace).Refused()
	}},
	{"only an operator's authorization clears the disabled history", func(s *step) bool {
		return s.old.Past == WasDisabled && s.next.Past == NoPast && !(s.is(Approve, ApproveSetup, Delete) && s.info.By == Operator || s.is(Redeem, TakeOver))
	}},
	{"an approval code is approved once, while it is open, and leaves a key to fetch", func(s *step) bool {
		return s.e == Approve && !(s.old.Code == CodeOpen && s.f.Code && s.next.Code == NoCode && s.next.Credential == Undelivered && s.next.Registration == api.Approved)
	}},
	{"an anonymous machine can only become pending, or approved by a window", func(s *step) bool {
		want := *s.old
		want.Registration, want.Code, want.Machine = api.Pending, CodeOpen, api.MachineKnown
		if s.enters(api.Approved) {
			want.Registration, want.Code, want.Credential = api.Approved, NoCode, Undelivered
			want.NodePolicy, want.NodeState = api.PolicyInService, api.NodeInitializing
		}
		return s.info.By == Anonymous && !(s.e == Register && s.next.Equal(want) && s.old.Tombstone == NoTombstone &&
			among(s.old.Registration, NoRegistration, api.Pending, api.Disabled))
	}},
	{"a poller changes only its key", func(s *step) bool {
		want := *s.old
		want.Credential = Live
		return s.info.By == Poller && !s.next.Equal(want)
	}},
	{"an announcement registers a new machine and does not change a known one", func(s *step) bool {
		want := *s.old
		if s.old.Registration == NoRegistration {
			want.Registration, want.Machine = api.AwaitingSetup, api.MachineKnown
		}
		return s.e == Announce && !(s.next.Equal(want) && s.f.SameMachine && (s.f.Admitted || s.old.Registration != NoRegistration) && s.old.Tombstone == NoTombstone)
	}},
	{"a survey is accepted only in awaiting_setup, from the announcing session", func(s *step) bool {
		return s.e == Survey && (s.changed() || s.old.Registration != api.AwaitingSetup || !s.f.Session)
	}},
	{"timeouts fire only when overdue", func(s *step) bool {
		return s.info.By == Clock && !s.f.Overdue
	}},
	{"a refresh needs an active key and changes only a running setup", func(s *step) bool {
		return s.e == Refresh && (s.old.Credential != Live || s.info.By != Host || s.old.Registration != api.SettingUp && s.changed())
	}},
	{"disable, reset, delete, expunge and decommission leave no key, no bundle, no code", func(s *step) bool {
		return s.is(Disable, FactoryReset, Delete, Expunge, DecommissionNode, Supersede) && !s.already() &&
			!(s.next.Credential == NoCredential && s.next.Bundle == NoBundle && s.next.Code == NoCode)
	}},
	{"disabling keeps everything but key and code", func(s *step) bool {
		want := *s.old
		want.Registration, want.Credential, want.Code, want.Past = api.Disabled, NoCredential, NoCode, WasDisabled
		return s.e == Disable && !(s.next.Equal(want) && s.info.By == Operator)
	}},
	{"an unfetched key disables the machine", func(s *step) bool {
		want := *s.old
		want.Registration, want.Credential, want.Past = api.Disabled, NoCredential, WasDisabled
		return s.e == ExpireKey && !(s.old.Credential == Undelivered && s.next.Equal(want))
	}},
	{"an expired approval code changes nothing else", func(s *step) bool {
		want := *s.old
		want.Code = NoCode
		return s.e == ExpireCode && !(s.old.Code == CodeOpen && s.next.Equal(want))
	}},
	{"a factory reset needs an operator, an empty node, an enrollment image and no tombstone", func(s *step) bool {
		return s.e == FactoryReset && !s.already() && !(s.info.By == Operator && mayReset(s.f) && s.old.Tombstone == NoTombstone &&
			among(s.old.Registration, api.Approved, api.Disabled))
	}},
	{"a factory reset leaves the machine awaiting setup, without node or image", func(s *step) bool {
		return s.e == FactoryReset && !(s.next.Registration == api.AwaitingSetup && s.next.Image == NoImage && gone(s.next))
	}},
	{"factory reset and delete expunge the node", func(s *step) bool {
		want := s.old.NodePolicy
		if !gone(s.old) {
			want = api.PolicyExpunged
		}
		return s.is(FactoryReset, Delete) && !s.already() && !(s.next.NodePolicy == want && gone(s.next))
	}},
	{"a factory reset returns only this machine's enrolled records to enrolling, keeping binding and address", func(s *step) bool {
		return s.e == FactoryReset && s.anyBoot(func(old, next Boot) bool {
			if old.State == api.Enrolled && old.Bound == BoundHere {
				old.State, old.Assigned = api.Enrolling, NoImage
			}
			return old != next
		})
	}},
	{"delete needs an operator and an inactive machine, and removes the registration", func(s *step) bool {
		return s.e == Delete && !s.already() && !(s.info.By == Operator && s.f.NothingPlaced && s.f.Unclaimed && among(s.old.Registration, api.Pending, api.AwaitingSetup, api.Disabled) &&
			s.next.Registration == NoRegistration && gone(s.next))
	}},
	{"removing a machine decommissions its records, except enrolled ones kept by a graceful removal", func(s *step) bool {
		return s.is(Delete, Expunge, DecommissionNode, Supersede) && !s.already() && s.anyBoot(func(old, next Boot) bool {
			want := old
			keeps := s.e == DecommissionNode && s.f.KeepRecords && s.old.NodePolicy == api.PolicyGracefulRemove && old.State == api.Enrolled
			if old.Bound != BoundOther && old.State != Unseen && !keeps {
				want.State, want.Probe = api.BootDecommissioned, ProbeOff
			}
			return next != want
		})
	}},
	{"awaiting_setup leads only to setup or deletion", func(s *step) bool {
		return s.leaves(api.AwaitingSetup) && !among(s.next.Registration, api.SettingUp, NoRegistration)
	}},
	{"a new machine waits for an operator unless a window or token approves it", func(s *step) bool {
		return s.leaves(NoRegistration) && !among(s.next.Registration, api.Pending, api.AwaitingSetup) && !(s.next.Registration == api.Approved && s.is(Register, Redeem, TakeOver))
	}},
	{"a registration ends only by delete or expiry", func(s *step) bool {
		return s.next.Registration == NoRegistration && s.old.Registration != NoRegistration && !s.is(Delete, ExpireRegistration)
	}},
	{"a machine is disabled only by an operator, an unfetched key, or its node's removal or replacement", func(s *step) bool {
		return s.enters(api.Disabled) && !s.is(Disable, ExpireKey, Expunge, DecommissionNode, Supersede)
	}},
	{"only expunge creates a tombstone, and only readmit removes it once the node is gone", func(s *step) bool {
		return s.old.Tombstone != s.next.Tombstone && !(s.e == Expunge && s.next.Tombstone == Tombstoned ||
			s.e == Readmit && s.info.By == Operator && s.next.Tombstone == NoTombstone && gone(s.old))
	}},
	{"readmit requires a tombstone", func(s *step) bool { return s.e == Readmit && s.old.Tombstone != Tombstoned }},
	{"readmit changes nothing else", func(s *step) bool {
		want := *s.old
		want.Tombstone = NoTombstone
		return s.e == Readmit && !s.next.Equal(want)
	}},
}

// mayReset reports whether the caller-supplied facts allow a factory reset.
func mayReset(f *Facts) bool {
	return f.NothingPlaced && f.Unclaimed && f.NoReservation && f.NoMove && f.Acknowledged && f.EnrollmentImage
}
