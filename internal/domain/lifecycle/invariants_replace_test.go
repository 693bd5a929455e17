package lifecycle

import "muster.internal/api"

// Invariants of hardware replacement. A node never has two active registrations: the
// old machine loses its node and key, and the new machine had neither.
var replaceSteps = []stepInvariant{
	{"replaced hardware immediately loses its key, node, disks, code and image", func(s *step) bool {
		if s.e != Supersede {
			return false
		}
		want := s.next.clone() // boot records have their own invariant
		want.Registration, want.Credential, want.Code, want.Image, want.Past = api.Disabled, NoCredential, NoCode, NoImage, WasDisabled
		want.NodePolicy, want.NodeState = NoPolicy, NoNode
		want.Bundle, want.Tombstone, want.Machine = s.old.Bundle, s.old.Tombstone, s.old.Machine
		for i := range want.Disks {
			want.Disks[i].Policy, want.Disks[i].State = NoDiskPolicy, NoDisk
		}
		return !s.next.Equal(want)
	}},
	{"only a token that names an active, unexpunged node can replace its hardware", func(s *step) bool {
		left := !gone(s.old) && s.next.NodeState == NoNode
		return (left || s.e == Supersede) && !(left && s.e == Supersede && s.info.By == Redeemer && s.f.TokenValid && s.f.MayReplace &&
			s.old.Tombstone == NoTombstone && s.old.NodePolicy != api.PolicyExpunged)
	}},
	{"replacement hardware needs a valid token, no conflict, and no node or key", func(s *step) bool {
		want := *s.old
		want.Registration, want.Credential, want.Code, want.Past, want.Machine = api.Approved, Live, NoCode, NoPast, api.MachineKnown
		want.NodePolicy, want.NodeState = inheritedPolicy(s.f), api.NodeInitializing
		return s.e == TakeOver && !(s.info.By == Redeemer && s.f.TokenValid && s.f.SameMachine && s.old.Tombstone == NoTombstone &&
			gone(s.old) && s.old.Credential == NoCredential && s.next.Equal(want))
	}},
}

// inheritedPolicy returns the policy that the node keeps on its new hardware.
func inheritedPolicy(f *Facts) api.NodePolicy {
	switch {
	case f.InheritsRemoval:
		return api.PolicyGracefulRemove
	case f.InheritsQuiesce:
		return api.PolicyQuiesce
	case f.InheritsNoProvision:
		return api.PolicyNoProvision
	}
	return api.PolicyInService
}

var replacePossible = []stepInvariant{
	{"an active node's hardware can be replaced under any policy but expunged", func(s *step) bool {
		return s.e == Supersede && !gone(s.old) && s.old.Tombstone == NoTombstone && s.f.TokenValid && s.f.MayReplace
	}},
	{"hardware without a node can take one over", func(s *step) bool {
		return s.e == TakeOver && gone(s.old) && s.old.Tombstone == NoTombstone && s.f.TokenValid && s.f.SameMachine &&
			among(s.old.Registration, NoRegistration, api.Pending, api.Disabled)
	}},
}
