package api

import (
	"slices"
	"strings"
)

// A NodeLimit confines a maintainer or viewer to the nodes that match any of its selectors. It is
// written as a list of selectors, separated by semicolons.
//
// A limit can test only labels, which admins set. It cannot test the properties that a machine
// reports, because the machine could then choose who has access to it. Nor can it have negated
// terms. So an operator with a limit cannot reach a node until the node is labeled, and removing a
// label never gives access.
type NodeLimit []Selector

// NodeLimitSeparator separates the selectors of a NodeLimit.
const NodeLimitSeparator = ";"

// ParseNodeLimit parses a limit, which cannot be empty. The error is a CodeInvalid problem.
func ParseNodeLimit(text string) (limit NodeLimit, err error) {
	for part := range strings.SplitSeq(text, NodeLimitSeparator) {
		selector, err := ParseSelector(strings.TrimSpace(part))
		if err != nil {
			return nil, err
		}
		if len(selector) == 0 {
			return nil, Invalid("selector", "%.70q has an empty selector; write one such as team=storage", text)
		}
		for _, t := range selector {
			switch {
			case t.Negated:
				return nil, Invalid("selector", "cannot limit an operator by a negated term for %.70q, "+
					"because every unlabeled node would match; name the values to allow", t.Key)
			case MachineSelectorKeys.Has(t.Key):
				return nil, Invalid("selector", "cannot limit an operator by the property %s; "+
					"use a label that an admin sets, such as team=storage", t.Key)
			}
			// The valid value "any" is added so that the key is checked even in a term without values.
			for _, v := range append([]string{"any"}, t.Values...) {
				if ValidateLabel(t.Key, v) != nil {
					return nil, Invalid("selector", "no label can match %.70q; write a selector such as team=storage", part)
				}
			}
		}
		limit = append(limit, selector)
	}
	return limit, nil
}

// Matches reports whether a node with these labels is within the limit.
func (l NodeLimit) Matches(labels map[string]string) bool {
	return slices.ContainsFunc(l, func(s Selector) bool { return s.Matches(Attributes{Labels: labels}) })
}

// Limited says how an operation treats an operator who has a NodeLimit.
//
// Whichever value an operation has, its response hides the nodes outside the limit: objects that
// have such a node's node_id are removed, and the node's IDs and NodeTitle become HiddenNode in every
// text. A bare hostname cannot be told from other words, and so is not hidden. When a text about one
// node mentions another node, it must therefore name that other node with NodeTitle.
//
// Two struct tags refine this. limited:"refused" marks a parameter that a limited operator may not
// use, because it reaches beyond their nodes. limited:"node names" marks a field of a response in
// which every string is the name of a node.
type Limited string

const (
	// LimitedRefused, the default, refuses the request. It suits operations that concern the whole
	// fleet.
	LimitedRefused Limited = ""
	// LimitedUnaffected is for operations that concern no node, such as logging out.
	LimitedUnaffected Limited = "unaffected"
	// LimitedFiltered is for lists, searches and summaries, which then cover only the caller's nodes.
	// The operation must not plan or change anything, because its queries do not see other nodes.
	LimitedFiltered Limited = "filtered"

	// The remaining values give the kind of object that the request's path names. The request fails
	// with CodeNotFound unless that object belongs to one of the caller's nodes. It also fails if a
	// node parameter or a node_ids field names a node outside the limit.
	//
	// LimitedToMachine and LimitedToBootRecord also filter queries as LimitedFiltered does, because
	// a machine may have been another team's node before, and because teams share the boot network.
	LimitedToNode       Limited = "node"
	LimitedToMachine    Limited = "machine" // by machine ID, server UUID or node ID
	LimitedToPlacement  Limited = "placement"
	LimitedToBootRecord Limited = "boot-record" // by MAC address
	LimitedToRollout    Limited = "rollout"     // see Rollout.OnlyOn
	LimitedToNamedKind  Limited = "any kind"    // the path parameter {kind} gives the kind of object
)

// HiddenNode replaces the name or ID of a node that is outside the caller's limit.
const HiddenNode = "(hidden)"

// OnlyOn reports whether r is a rollout over nodes, such as reboots or upgrades, and every one of
// its nodes is in the given set of node IDs.
func (r Rollout) OnlyOn(nodes map[string]bool) bool {
	if r.Kind == RolloutOwn {
		return nodes[r.Own.NodeID]
	}
	return len(r.Nodes) > 0 && !slices.ContainsFunc(r.Nodes, func(n RolloutNode) bool { return !nodes[n.ID] })
}
