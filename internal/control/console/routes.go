package console

import (
	"maps"
	"slices"
	"strings"
)

// allPages returns the pages by URL pattern.
func allPages() map[string]pageFunc {
	return map[string]pageFunc{
		"/{$}": overviewPage,

		"/machines":                      machinesPage,
		"/machines/{ref}":                machineTab(machineSummaryTab),
		"/machines/{ref}/hardware":       machineTab(machineHardwareTab),
		"/machines/{ref}/disks":          machineTab(machineDisksTab),
		"/machines/{ref}/network":        machineTab(machineNetworkTab),
		"/machines/{ref}/power":          machineTab(machinePowerTab),
		"/machines/{ref}/setup":          machineTab(machineSetupTab),
		"/machines/{ref}/configuration":  machineTab(machineConfigurationTab),
		"/machines/{ref}/logs":           machineTab(machineLogsTab),
		"/machines/{ref}/serial-console": machineTab(machineConsoleTab),
		"/machines/{ref}/lifecycles":     machineTab(machineLifecyclesTab),
		"/machines/{ref}/timeline":       machineTimelinePage,

		"/power": powerPage,

		"/disks":                    disksPage,
		"/disks/unadopted":          unadoptedDisksPage,
		"/disks/erasures":           erasuresPage,
		"/disks/erasures/{machine}": certificatesPage,
		"/disks/quorums":            quorumsPage,
		"/disks/firmware":           firmwarePage,
		"/disks/{id}":               diskPage,

		"/enrollment":          enrollmentPage,
		"/enrollment/tokens":   tokensPage,
		"/enrollment/expected": expectedMachinesPage,
		"/enrollment/shared":   sharedIdentitiesPage,

		"/modules":                           modulesPage,
		"/modules/{name}":                    moduleTab(modulePlacementsTab),
		"/modules/{name}/definition":         moduleTab(moduleDefinitionTab),
		"/modules/{name}/versions":           moduleTab(moduleVersionsTab),
		"/modules/{name}/versions/{version}": moduleTab(moduleDefinitionTab),
		"/modules/{name}/rollouts":           moduleTab(moduleRolloutsTab),

		"/placements":                  placementsPage,
		"/placements/moves":            movesPage,
		"/placements/hooks":            hookCallsPage,
		"/placements/claims":           claimsPage,
		"/placements/{id}":             placementTab(placementOverviewTab),
		"/placements/{id}/logs":        placementTab(placementLogsTab),
		"/placements/{id}/explanation": placementTab(placementExplanationTab),

		"/rollouts":        rolloutsPage,
		"/rollouts/budget": budgetPage,
		"/rollouts/{id}":   rolloutPage,

		"/plans":                        planPage,
		"/plans/blueprints":             blueprintsPage,
		"/plans/blueprints/{ref}":       blueprintTab(blueprintChangesTab),
		"/plans/blueprints/{ref}/nodes": blueprintTab(blueprintNodesTab),

		"/packages":      packagesPage,
		"/images":        imagesPage,
		"/images/{name}": imagePage,

		"/boot/records":       bootRecordsPage,
		"/boot/records/{mac}": bootRecordPage,
		"/boot/policy":        bootPolicyPage,
		"/boot/booters":       bootersPage,

		"/access/keys":      keysPage,
		"/access/ca":        caPage,
		"/access/operators": operatorsPage,
		"/access/secrets":   secretsPage,
		"/access/providers": providersPage,

		"/audit":          auditPage,
		"/audit/recovery": recoveryPage,

		"/replicas": replicasPage,
		"/doctor":   doctorPage,

		"/webhooks":                   webhooksPage,
		"/webhooks/{name}":            webhookPage,
		"/webhooks/{name}/{delivery}": webhookDeliveryPage,
	}
}

// PagePatterns returns the URL pattern of every page, so that tests can visit them all.
func PagePatterns() []string { return slices.Sorted(maps.Keys(allPages())) }

// allActions returns the actions of all resources.
func allActions() []*action {
	return slices.Concat(
		moduleActions, placementActions, claimActions, fenceActions, rolloutActions, budgetActions, planActions, blueprintActions,
		allMachineActions(),
		diskActions, erasureActions, quorumActions, firmwareActions, enrollmentActions, expectedMachineActions, sharedIdentityActions,
		imageActions, packageActions, bootRecordActions, bootPolicyActions, booterActions,
		keyActions, caActions, masterKeyActions, operatorActions, secretActions, providerActions, auditActions, recoveryActions,
		webhookActions,
	)
}

type navigationGroup struct {
	Title string
	Items []navigationItem
}

// A navigationItem links to the first page of a section. All pages of a section have the
// same first path segment.
type navigationItem struct {
	Label, Href, Icon string
	Current           bool
}

// navigationFor returns the main navigation, with the section of path marked.
func navigationFor(path string) []navigationGroup {
	section := func(path string) string {
		first, _, _ := strings.Cut(strings.TrimPrefix(path, "/"), "/")
		return first
	}
	entry := func(label, href, icon string) navigationItem {
		return navigationItem{label, href, icon, section(href) == section(path)}
	}
	return []navigationGroup{
		{"", []navigationItem{entry("Overview", "/", "overview")}},
		{"Fleet", []navigationItem{entry("Machines", "/machines", "server"), entry("Disks", "/disks", "disk"), entry("Power", "/power", "server"), entry("Enrollment", "/enrollment", "enroll"), entry("Agent packages", "/packages", "module")}},
		{"Workloads", []navigationItem{entry("Modules", "/modules", "module"), entry("Placements", "/placements", "placement"), entry("Rollouts", "/rollouts", "rollout"), entry("Plans", "/plans", "plan")}},
		{"Boot", []navigationItem{entry("Images", "/images", "image"), entry("Network boot", "/boot/records", "network")}},
		{"Administration", []navigationItem{entry("Access", "/access/keys", "key"), entry("Webhooks", "/webhooks", "webhook"), entry("Audit log", "/audit", "audit"),
			entry("Control plane", "/replicas", "server"), entry("Doctor", "/doctor", "good")}},
	}
}
