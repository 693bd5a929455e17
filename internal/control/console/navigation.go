package console

import (
	"slices"
	"strings"

	"muster.internal/api"
)

// A section is an entry of the sidebar. Its pages are the tabs below its heading.
type section struct {
	group, label, icon string
	pages              []tab
}

// sections lists the entries of the sidebar. Add a new page as a tab of an existing section, so that
// the sidebar still fits a laptop's screen.
var sections = []section{
	{
		label: "Overview",
		icon:  "overview",
		pages: tabsOf("Overview", "/"),
	},
	{
		group: "Fleet",
		label: "Machines",
		icon:  "server",
		pages: tabsOf(
			"Machines", "/machines",
			"Conditions", "/conditions",
			"Software", "/software",
			"Power", "/power",
			"Comparison", "/comparison",
			"Burn-ins", "/burn-ins",
		),
	},
	{
		group: "Fleet",
		label: "Disks",
		icon:  "disk",
		pages: tabsOf(
			"Adopted", "/disks",
			"Unadopted", "/disks/unadopted",
			"Erasures", "/disks/erasures",
			"Firmware minimums", "/disks/firmware",
		),
	},
	{
		group: "Fleet",
		label: "Enrollment",
		icon:  "enroll",
		pages: tabsOf(
			"Add machines", "/enrollment",
			"Tokens", "/enrollment/tokens",
			"Expected machines", "/enrollment/expected",
			"Shared identities", "/enrollment/shared",
		),
	},
	{
		group: "Workloads",
		label: "Modules",
		icon:  "module",
		pages: tabsOf("Modules", "/modules"),
	},
	{
		group: "Workloads",
		label: "Placements",
		icon:  "placement",
		pages: tabsOf(
			"Placements", "/placements",
			"Moves", "/placements/moves",
			"Hook calls", "/placements/hooks",
			"Workload claims", "/placements/claims",
		),
	},
	{
		group: "Workloads",
		label: "Rollouts",
		icon:  "rollout",
		pages: tabsOf(
			"Rollouts", "/rollouts",
			"Budget and maintenance", "/rollouts/budget",
			"Next changes", "/plans",
		),
	},
	{
		group: "Boot",
		label: "Images",
		icon:  "image",
		pages: tabsOf(
			"Images", "/images",
			"Agent packages", "/packages",
		),
	},
	{
		group: "Boot",
		label: "Network boot",
		icon:  "network",
		pages: tabsOf(
			"Boot records", "/boot/records",
			"Policy", "/boot/policy",
			"Booters", "/boot/booters",
		),
	},
	{
		group: "Administration",
		label: "Access",
		icon:  "key",
		pages: tabsOf(
			"API keys", "/access/keys",
			"Operators", "/access/operators",
			"Secrets", "/access/secrets",
		),
	},
	{
		group: "Administration",
		label: "Audit log",
		icon:  "audit",
		pages: tabsOf("Audit log", "/audit"),
	},
	{
		group: "Administration",
		label: "Control plane",
		icon:  "control",
		pages: tabsOf(
			"Replicas", "/replicas",
			"Doctor", "/doctor",
			"Webhooks", "/webhooks",
		),
	},
}

// contains reports whether path has the same first segment as one of the section's pages.
func (s section) contains(path string) bool {
	firstSegment := func(path string) string {
		first, _, _ := strings.Cut(strings.TrimPrefix(path, "/"), "/")
		return first
	}
	return slices.ContainsFunc(s.pages, func(t tab) bool { return firstSegment(t.Href) == firstSegment(path) })
}

// sectionPage returns a page with the heading and tabs of the section that the request's URL belongs to.
func (r *request) sectionPage(buttons ...button) *page {
	p := &page{Buttons: buttons}
	for _, s := range sections {
		if s.contains(r.URL.Path) {
			p.Title = s.label
			p.Tabs = r.offeredTabs(s.pages)
		}
	}
	return p
}

type navigationGroup struct {
	Title string
	Items []navigationItem
}

type navigationItem struct {
	Label, Href, Icon string
	Current           bool
}

// navigation returns the sidebar. Each entry links to the first of its pages that the operator can use.
func (r *request) navigation() (groups []navigationGroup) {
	for _, s := range sections {
		offered := r.offeredTabs(s.pages)
		if len(offered) == 0 {
			continue
		}
		if len(groups) == 0 || groups[len(groups)-1].Title != s.group {
			groups = append(groups, navigationGroup{Title: s.group})
		}
		last := &groups[len(groups)-1]
		last.Items = append(last.Items, navigationItem{s.label, offered[0].Href, s.icon, s.contains(r.URL.Path)})
	}
	return groups
}

// machineTabs are the tabs of a machine's page. Each path is appended to the URL of the machine.
var machineTabs = []struct {
	label, path string
	details     []string // paths of further pages on which this tab is highlighted
	needsNode   bool
}{
	{label: "Summary"},
	{label: "Health", path: "/conditions"},
	{label: "Hardware", path: "/hardware"},
	{label: "Disks", path: "/disks"},
	{label: "Power and boot", path: "/power", details: []string{"/serial-console", "/setup"}},
	{label: "Configuration", path: "/configuration", details: []string{"/software"}, needsNode: true},
	{label: "Logs", path: "/logs", needsNode: true},
	{label: "Timeline", path: "/timeline"},
}

// tabsOfMachine returns the tabs of m's page, except those that the operator cannot use, and those
// that need a node if m has none.
func (r *request) tabsOfMachine(m api.MachineView) []tab {
	base := href("/machines", r.PathValue("ref"))
	current := strings.TrimPrefix(r.URL.EscapedPath(), base)
	var tabs []tab
	for _, t := range machineTabs {
		if m.NodeID != "" || !t.needsNode {
			tabs = append(tabs, tab{t.label, base + t.path, slices.Contains(t.details, current)})
		}
	}
	return r.offeredTabs(tabs)
}
