package explain

import (
	"strings"

	"muster.internal/api"
)

// UnmatchedLimit returns a warning if the selector of the nodes that an operator may access matches no node,
// which suggests a typo. It returns "" if the selector is empty or invalid, or if the callback list fails.
func UnmatchedLimit(selector string, list func(api.NodeFilter) (api.Page[api.Node], error)) string {
	if _, err := api.ParseNodeLimit(selector); err != nil {
		return ""
	}
	for part := range strings.SplitSeq(selector, api.NodeLimitSeparator) {
		page, err := list(api.NodeFilter{Selector: strings.TrimSpace(part), Live: true, Paging: api.Paging{Limit: 1}})
		if api.IsCode(err, api.CodeInvalid) {
			continue // no node has the label
		}
		if err != nil {
			return ""
		}
		if len(page.Items) > 0 {
			return ""
		}
	}
	return "no node matches " + selector + ", so the operator sees none until one has those labels"
}
