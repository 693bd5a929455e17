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

// sections is the sidebar. A new page becomes a tab of one of them, so that the sidebar fits a laptop's screen.
var sections = []section{
	{"", "Overview", "overview", tabsOf("Overview", "/")},
	{
		"Fleet",
		"Machines",
		"server",
		tabsOf(
			"Machines", "/machines", "Conditions", "/conditions", "Software", "/software",
			"Power", "/power", "Comparison", "/comparison", "Burn-ins", "/burn-ins",
		),
	},
	{
		"Fleet",
		"Disks",
		"disk",
		tabsOf(
			"Adopted", "/disks", "Unadopted", "/disks/unadopted", "Erasures", "/disks/erasures",
			"Firmware minimums", "/disks/firmware",
		),
	},
	{
		"Fleet",
		"Enrollment",
		"enroll",
		tabsOf(
			"Add machines", "/enrollment", "Tokens", "/enrollment/tokens",
			"Expected machines", "/enrollment/expected", "Shared identities", "/enrollment/shared",
		),
	},
	{"Workloads", "Modules", "module", tabsOf("Modules", "/modules")},
	{
		"Workloads",
		"Placements",
		"placement",
		tabsOf(
			"Placements", "/placements", "Moves", "/placements/moves",
			"Hook calls", "/placements/hooks", "Workload claims", "/placements/claims",
		),
	},
	{
		"Workloads",
		"Rollouts",
		"rollout",
		tabsOf("Rollouts", "/rollouts", "Budget and maintenance", "/rollouts/budget", "Next changes", "/plans"),
	},
	{"Boot", "Images", "image", tabsOf("Images", "/images", "Agent packages", "/packages")},
	{
		"Boot",
		"Network boot",
		"network",
		tabsOf("Boot records", "/boot/records", "Policy", "/boot/policy", "Booters", "/boot/booters"),
	},
	{
		"Administration",
		"Access",
		"key",
		tabsOf("API keys", "/access/keys", "Operators", "/access/operators", "Secrets", "/access/secrets"),
	},
	{"Administration", "Audit log", "audit", tabsOf("Audit log", "/audit")},
	{
		"Administration",
		"Control plane",
		"control",
		tabsOf("Replicas", "/replicas", "Doctor", "/doctor", "Webhooks", "/webhooks"),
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

// machineTabs are the tabs of a machine's page. Their paths follow the machine's.
var machineTabs = []struct {
	label, path string
	details     []string // the pages that the tab links to, on which it stays marked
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
