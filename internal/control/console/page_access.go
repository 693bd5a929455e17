package console

import (
	"net/http"
	"net/url"
	"slices"
	"strings"

	"muster.internal/api"
)

// pageNeeds gives the operation that a page cannot do without, by URL pattern. Navigation and tabs offer a
// page that is not listed to every operator but a limited one. They only select what to show; the API decides.
var pageNeeds = map[string]*api.Operation{
	"/{$}": api.OpFleetStatus,

	"/machines":                      api.OpMachineViews,
	"/machines/{ref}":                api.OpMachineView,
	"/machines/{ref}/hardware":       api.OpNodeInventory,
	"/machines/{ref}/disks":          api.OpDisks,
	"/machines/{ref}/power":          api.OpMachinePower,
	"/machines/{ref}/logs":           api.OpNodeLogs,
	"/machines/{ref}/serial-console": api.OpOpenSerialConsole,
	"/machines/{ref}/lifecycles":     api.OpMachineView,
	"/machines/{ref}/timeline":       api.OpAudit,

	"/disks":           api.OpDisks,
	"/disks/unadopted": api.OpUnadoptedDisks,
	"/disks/{id}":      api.OpDisks,

	"/placements":                  api.OpPlacements,
	"/placements/claims":           api.OpClaims,
	"/placements/{id}":             api.OpPlacement,
	"/placements/{id}/logs":        api.OpPlacementLogs,
	"/placements/{id}/explanation": api.OpExplain,

	"/rollouts":      api.OpRollouts,
	"/rollouts/{id}": api.OpRollout,

	"/access/operators": api.OpOperators,
	"/audit":            api.OpAudit,
}

// canOpen reports whether the operator can use the page at a URL.
func (r *request) canOpen(href string) bool {
	u, err := url.Parse(href)
	if err != nil {
		return false
	}
	_, pattern := r.console.mux.Handler(&http.Request{Method: http.MethodGet, URL: u})
	if o := pageNeeds[strings.TrimPrefix(pattern, "GET ")]; o != nil {
		return o.Permits(r.operator.Caller())
	}
	return r.operator.Selector == ""
}

// navigation returns the parts of the main navigation that the operator can use.
func (r *request) navigation() (groups []navigationGroup) {
	for _, g := range navigationFor(r.URL.Path) {
		if g.Items = slices.DeleteFunc(g.Items, func(i navigationItem) bool { return !r.canOpen(i.Href) }); len(g.Items) > 0 {
			groups = append(groups, g)
		}
	}
	return groups
}

// pageButton is like linkButton, but hidden if the operator cannot use the page.
func (r *request) pageButton(label, href string) button {
	return linkButton(label, href).hiddenIf(!r.canOpen(href))
}
