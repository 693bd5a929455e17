package api

import (
	"slices"
	"strings"
)

// A NodeLimit confines a maintainer or viewer to the nodes that match any of its selectors. Its text
// is the selectors, separated by semicolons.
//
// It matches labels only, because a machine chooses the properties that it reports. It has no negated
// terms, so a node belongs to nobody until it is labeled, and removing a label never gives access.
type NodeLimit []Selector

// NodeLimitSeparator separates the selectors of a NodeLimit.
const NodeLimitSeparator = ";"

// ParseNodeLimit parses a limit, which cannot be empty. The error is a CodeInvalid problem.
func ParseNodeLimit(text string) (l NodeLimit, err error) {
	keys := MachineSelectorKeys
	for part := range strings.SplitSeq(text, NodeLimitSeparator) {
		s, err := ParseSelector(strings.TrimSpace(part))
		if err != nil {
			return nil, err
		}
		if len(s) == 0 {
			return nil, Invalid("selector", "%.70q has an empty selector; write one such as team=storage", text)
		}
		for _, t := range s {
			switch {
			case t.negated:
				return nil, Invalid("selector", "cannot limit an operator by a negated term for %.70q, "+
					"because every unlabeled node would match; name the values to allow", t.key)
			case slices.Contains(keys.Texts, t.key) || slices.Contains(keys.Names, t.key) || keys.States[t.key] != nil:
				return nil, Invalid("selector", "cannot limit an operator by the property %s; "+
					"use a label that an admin sets, such as team=storage", t.key)
			}
			for _, v := range append([]string{"any"}, t.values...) {
				if ValidateLabel(t.key, v) != nil {
					return nil, Invalid("selector", "no label can match %.70q; write a selector such as team=storage", part)
				}
			}
		}
		l = append(l, s)
	}
	return l, nil
}

// Matches reports whether a node with these labels is within the limit.
func (l NodeLimit) Matches(labels map[string]string) bool {
	return slices.ContainsFunc(l, func(s Selector) bool { return s.Matches(Attributes{Labels: labels}) })
}

// Limited says how an operation treats an operator who has a NodeLimit. Whatever it says, objects with
// the node_id of another node are removed from the response, and that node's IDs and NodeTitle become
// HiddenNode in every text. A bare hostname cannot be told from other words, so a text must use NodeTitle
// for any node but the one that it is about.
//
// Two struct tags refine this. limited:"refused" marks a parameter that reaches beyond the caller's nodes.
// limited:"node names" marks a field of a response in which every string is the name of a node.
type Limited string

const (
	// LimitedRefused is the default. It suits operations that concern the whole fleet.
	LimitedRefused Limited = ""
	// LimitedUnaffected is for operations that concern no node, such as logging out.
	LimitedUnaffected Limited = "unaffected"
	// LimitedFiltered is for lists, searches and summaries, which then cover only the caller's nodes.
	// The operation must not plan or change anything, because its queries do not see other nodes.
	LimitedFiltered Limited = "filtered"

	// The remaining values give the kind of object that the path names. Unless that belongs to one of the
	// caller's nodes, it is not found. So is any other node in a node parameter or a node_ids field.
	// LimitedToMachine is also filtered, because a machine may have been another team's node before.
	LimitedToNode       Limited = "node"
	LimitedToMachine    Limited = "machine" // by machine ID, server UUID or node ID
	LimitedToPlacement  Limited = "placement"
	LimitedToBootRecord Limited = "boot-record" // also filtered, because the boot network is shared
	LimitedToRollout    Limited = "rollout"     // see Rollout.OnlyOn
	LimitedToNamedKind  Limited = "any kind"    // the path has the kind too, as {kind}
)

// HiddenNode replaces the name or ID of a node that is outside the caller's limit.
const HiddenNode = "(hidden)"

// OnlyOn reports whether r reboots or upgrades nodes, and all of them are among the given IDs.
func (r Rollout) OnlyOn(nodes map[string]bool) bool {
	return len(r.Nodes) > 0 && !slices.ContainsFunc(r.Nodes, func(n RolloutNode) bool { return !nodes[n.ID] })
}
