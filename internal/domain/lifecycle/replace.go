package lifecycle

import "muster.internal/api"

// Events that move a node to replacement hardware, authorized by an operator's token.
// Supersede applies to the old machine and TakeOver to the new one. Apply handles one
// machine at a time, so the caller must commit both events in one transaction; otherwise a
// node could end up on two machines.
const (
	Supersede api.Event = "supersede"
	TakeOver  api.Event = "take_over"
)

func replaceEvents() []Info {
	return []Info{
		{Supersede, Redeemer, Registrations, "registration", "",
			"disable the machine because an operator's token moved its node to replacement hardware"},
		{TakeOver, Redeemer, Registrations, "registration", "",
			"join as replacement hardware for the node that a token names; the response contains the agent key"},
	}
}

// Facts that carry the node's policy over to the replacement hardware. If none holds,
// the policy is in_service.
var (
	inheritsRemoval = callerFact("inherits removal",
		"its node is marked for removal",
		"its node is not marked for removal",
		func(f *Facts) *bool { return &f.InheritsRemoval })
	inheritsQuiesce = callerFact("inherits quiesce",
		"its node's policy is quiesce",
		"its node's policy is not quiesce",
		func(f *Facts) *bool { return &f.InheritsQuiesce })
	inheritsNoProvision = callerFact("inherits no_provision",
		"its node's policy is no_provision",
		"its node's policy is not no_provision",
		func(f *Facts) *bool { return &f.InheritsNoProvision })

	noOwnNode = stateFact("no node of its own",
		"it has no active node",
		"it already has an active node; decommission that node first, or issue the token for it",
		func(s *State, m int) bool { return nodeGone.holds(s, m, nil) })
)

// replaceRegistration returns the registration's transitions for a hardware replacement.
func replaceRegistration() []row[api.RegistrationState] {
	type R = row[api.RegistrationState]
	return []R{
		{On: Supersede, From: in(api.Pending, api.Approved, api.Disabled), Needs: all(untombstoned, nodeLive, tokenValid, mayReplace), To: api.Disabled,
			Doc: "it may register again, as a new node"},
		{On: TakeOver, From: in(none, api.Pending, api.Disabled), Needs: all(untombstoned, sameMachine, tokenValid, noOwnNode), To: api.Approved,
			Doc: "as the node that the token names; the old hardware's key is revoked"},
	}
}

// replacePolicy returns the node policy's transitions for a hardware replacement.
func replacePolicy() []row[api.NodePolicy] {
	type R = row[api.NodePolicy]
	noActiveNode := in(NoPolicy, api.PolicyGracefulRemove, api.PolicyExpunged)
	return []R{
		{On: Supersede, From: in(api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce, api.PolicyGracefulRemove), To: NoPolicy,
			Doc: "the node moves to the replacement hardware"},
		{On: TakeOver, From: noActiveNode, When: all(inheritsRemoval), To: api.PolicyGracefulRemove,
			Doc: "the node keeps its policy"},
		{On: TakeOver, From: noActiveNode, When: all(not(inheritsRemoval), inheritsQuiesce), To: api.PolicyQuiesce},
		{On: TakeOver, From: noActiveNode, When: all(not(inheritsRemoval), not(inheritsQuiesce), inheritsNoProvision), To: api.PolicyNoProvision},
		{On: TakeOver, From: noActiveNode, When: all(not(inheritsRemoval), not(inheritsQuiesce), not(inheritsNoProvision)), To: api.PolicyInService},
	}
}

// replaceNode returns the node state's transitions for a hardware replacement.
func replaceNode() []row[api.NodeState] {
	type R = row[api.NodeState]
	return []R{
		{On: Supersede, From: in(api.NodeInitializing, api.NodeInService, api.NodeQuiesced), To: NoNode,
			Doc: "the node moves to the replacement hardware"},
		{On: TakeOver, From: in(NoNode, api.NodeDecommissioned), To: api.NodeInitializing,
			Doc: "the node that the token names; waiting for the new hardware's inventory"},
	}
}
