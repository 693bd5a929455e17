package lifecycle

import "muster.internal/api"

// One node goes on in other hardware, because an operator's token says so: two
// events in one transaction, Supersede for the machine that the node leaves and
// TakeOver for the one that it goes on in. The rows see one machine at a time;
// what keeps a node from being two machines is that neither half is ever
// written without the other.
const (
	Supersede api.Event = "supersede"
	TakeOver  api.Event = "take_over"
)

func replaceEvents() []Info {
	return []Info{
		{Supersede, Redeemer, Registrations, "registration", "", "its node goes on in other hardware, as an operator's token says: it is out, and without a node"},
		{TakeOver, Redeemer, Registrations, "registration", "", "come in as the node that a token names, whose hardware this replaces; the key is in the answer"},
	}
}

// What an operator wants of the node that comes with the token. Without any it
// may be given anything.
var (
	comesRemoved  = outside("comes to leave", "its node was told to leave", "its node was not told to leave", func(f *Facts) *bool { return &f.ComesRemoved })
	comesQuiesced = outside("comes to rest", "its node was told to quiesce", "its node was not told to quiesce", func(f *Facts) *bool { return &f.ComesQuiesced })
	comesKept     = outside("comes to be given nothing", "its node was told to take nothing new", "its node was not told to take nothing new", func(f *Facts) *bool { return &f.ComesKept })

	noOwnNode = inside("no node of its own", "it is no live node itself", "it is a live node itself: have that node decommissioned first, or issue the token for it",
		func(s *State, m int) bool { return nodeGone.holds(s, m, nil) })
)

func replaceRegistration() []row[api.RegistrationState] {
	type R = row[api.RegistrationState]
	return []R{
		{On: Supersede, From: in(api.Pending, api.Approved, api.Disabled), Needs: all(untombstoned, nodeLive, tokenGood, mayReplace), To: api.Disabled, Doc: "it may register again, as a new node"},
		{On: TakeOver, From: in(none, api.Pending, api.Disabled), Needs: all(untombstoned, sameMachine, tokenGood, noOwnNode), To: api.Approved, Doc: "as the node that the token names; the key of the hardware before is dead"},
	}
}

func replacePolicy() []row[api.NodePolicy] {
	type R = row[api.NodePolicy]
	left := in(NoPolicy, api.PolicyGracefulRemove, api.PolicyExpunged)
	return []R{
		{On: Supersede, From: in(api.PolicyInService, api.PolicyNoProvision, api.PolicyQuiesce, api.PolicyGracefulRemove), To: NoPolicy, Doc: "the node is other hardware's"},
		{On: TakeOver, From: left, When: all(comesRemoved), To: api.PolicyGracefulRemove, Doc: "an operator's wish comes with the node"},
		{On: TakeOver, From: left, When: all(not(comesRemoved), comesQuiesced), To: api.PolicyQuiesce},
		{On: TakeOver, From: left, When: all(not(comesRemoved), not(comesQuiesced), comesKept), To: api.PolicyNoProvision},
		{On: TakeOver, From: left, When: all(not(comesRemoved), not(comesQuiesced), not(comesKept)), To: api.PolicyInService},
	}
}

func replaceNode() []row[api.NodeState] {
	type R = row[api.NodeState]
	return []R{
		{On: Supersede, From: in(api.NodeInitializing, api.NodeInService, api.NodeQuiesced), To: NoNode, Doc: "the node is other hardware's"},
		{On: TakeOver, From: in(NoNode, api.NodeDecommissioned), To: api.NodeInitializing, Doc: "the node that the token names; the inventory of its new hardware is awaited"},
	}
}
