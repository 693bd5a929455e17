package explain

import (
	"iter"

	"muster.internal/api"
)

// UnmatchedLimit returns a warning if an operator's selector matches none of the nodes, as a mistyped
// one does. It returns "" if the selector is empty or invalid, or the nodes cannot be listed.
func UnmatchedLimit(selector string, nodes iter.Seq2[api.Node, error]) string {
	limit, err := api.ParseNodeLimit(selector)
	if err != nil {
		return ""
	}
	for n, err := range nodes {
		if err != nil || limit.Matches(n.Labels) {
			return ""
		}
	}
	return "no node matches " + selector + ", so the operator sees none until one has those labels"
}
