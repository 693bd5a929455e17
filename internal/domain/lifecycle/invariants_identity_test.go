package lifecycle

import "muster.internal/api"

func waits(m api.MachineState) func(*State, int) bool {
	return func(s *State, _ int) bool { return s.Machine == m }
}

// Invariants of identity conflicts and unapproved records.
var identitySteps = []stepInvariant{
	{"resolving a conflict changes no other lifecycle", func(s *step) bool {
		if s.info.Subject != Machines {
			return false
		}
		rest := s.next.clone()
		rest.Machine = s.old.Machine
		return !rest.Equal(*s.old)
	}},
	{"conflict events require an existing machine", func(s *step) bool {
		return s.info.Subject == Machines && s.e != DetectConflict && s.old.Machine == NoMachine
	}},
	{"only the control plane starts a conflict, and only without a registration", func(s *step) bool {
		return s.old.Machine != api.MachineConflict && s.next.Machine == api.MachineConflict &&
			!(s.e == DetectConflict && s.info.By == Control && s.old.Registration == NoRegistration)
	}},
	{"a conflict ends by an operator, by timeout, or when the evidence no longer conflicts", func(s *step) bool {
		if s.old.Machine != api.MachineConflict || s.next.Machine == api.MachineConflict {
			return false
		}
		switch s.e {
		case Accept, MoveNIC:
			return s.info.By != Operator || !s.f.CaseAllows || !s.f.Incumbent
		case Separate:
			return s.info.By != Operator || !s.f.CaseAllows || !s.f.UniqueUUID
		case Forget:
			return s.info.By != Operator
		case ExpireConflict:
			return s.info.By != Clock || !s.f.Overdue
		case Announce, Register, Redeem, TakeOver:
			return !s.f.SameMachine
		}
		return true
	}},
	{"only an operator resolves an existing anomaly, and a NIC moves only from a registered machine", func(s *step) bool {
		return s.is(Accept, Separate, MoveNIC, Forget) && s.old.Machine == api.MachineKnown &&
			(s.info.By != Operator || !s.f.CaseAllows || s.e == MoveNIC && !s.f.Incumbent || s.next.Machine != api.MachineKnown)
	}},
	{"conflicting hardware never gets a registration", func(s *step) bool {
		return s.is(Register, Redeem, Announce, TakeOver) && !s.f.SameMachine
	}},
	{"a registration expires only if unapproved, overdue, and without node or bound record", func(s *step) bool {
		if s.e != ExpireRegistration {
			return false
		}
		bound := s.anyBoot(func(old, _ Boot) bool { return old.Bound == BoundHere })
		touched := s.anyBoot(func(old, next Boot) bool { return old != next })
		return bound || touched || !s.f.Overdue || !gone(s.old) || s.old.Past != NoPast || !among(s.old.Registration, api.Pending, api.AwaitingSetup) ||
			s.info.By != Clock || s.next.Code != NoCode || s.next.Image != NoImage || s.next.Tombstone != s.old.Tombstone
	}},
	{"a boot record expires only if unbound and unused, and releases its address", func(s *step) bool {
		if s.e != ExpireRecord {
			return false
		}
		old, next := s.boot()
		want := Boot{State: old.State, Mode: old.Mode, Address: old.Address}
		return old != want || modeOf(old) != api.NormalMode || !among(old.State, api.Discovered, api.Enrolling) ||
			next != Boot{Mode: old.Mode} || !s.f.Overdue || !s.f.Unwanted || s.info.By != Clock
	}},
}

var identityPossible = []stepInvariant{
	{"any unregistered machine can be held in a conflict", func(s *step) bool {
		return s.e == DetectConflict && s.old.Registration == NoRegistration
	}},
	{"a conflict can be deleted manually and by timeout", func(s *step) bool {
		return s.old.Machine == api.MachineConflict && (s.e == Forget || s.e == ExpireConflict && s.f.Overdue)
	}},
	{"a conflict can be resolved by accept, separate or move-nic when its case allows", func(s *step) bool {
		return s.old.Machine == api.MachineConflict && s.f.CaseAllows && (s.is(Accept, MoveNIC) && s.f.Incumbent || s.e == Separate && s.f.UniqueUUID)
	}},
	{"a known machine's anomaly can be resolved as its case allows", func(s *step) bool {
		return s.old.Machine == api.MachineKnown && s.f.CaseAllows && (s.is(Accept, Separate, Forget) || s.e == MoveNIC && s.f.Incumbent)
	}},
	{"a seen NIC can join its machine", func(s *step) bool {
		return s.e == JoinNIC && s.old.Boots[s.m].State != Unseen
	}},
	{"an unapproved machine can expire", func(s *step) bool {
		return s.e == ExpireRegistration && s.f.Overdue && gone(s.old) && s.old.Past == NoPast && among(s.old.Registration, api.Pending, api.AwaitingSetup) &&
			!s.anyBoot(func(old, _ Boot) bool { return old.Bound == BoundHere })
	}},
	{"an unused boot record can expire", func(s *step) bool {
		if s.e != ExpireRecord || !s.f.Overdue || !s.f.Unwanted {
			return false
		}
		old, _ := s.boot()
		return among(old.State, api.Discovered, api.Enrolling) && old.Bound == Unbound && modeOf(old) == api.NormalMode && old.Assigned == NoImage && old.Probe == ProbeOff
	}},
}
