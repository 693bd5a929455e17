package console

import (
	"slices"
	"strings"

	"muster.internal/api"
)

// A route is a page, with the most restricted operation that it cannot do without. Links to it are
// offered to those whom the operation's declaration permits.
type route struct {
	build pageFunc
	needs *api.Operation
}

// allPages returns the pages by URL pattern.
func allPages() map[string]route {
	return map[string]route{
		"/{$}": {overviewPage, api.OpFleetStatus},

		"/machines":                      {machinesPage, api.OpMachineViews},
		"/burn-ins":                      {burnInsPage, api.OpBurnIns},
		"/machines/{ref}":                {machineTab(machineSummaryTab), api.OpMachineView},
		"/machines/{ref}/hardware":       {machineTab(machineHardwareTab), api.OpNodeInventory},
		"/machines/{ref}/conditions":     {machineTab(machineConditionsTab), api.OpMachineConditions},
		"/machines/{ref}/disks":          {machineTab(machineDisksTab), api.OpDisks},
		"/machines/{ref}/network":        {machineTab(machineNetworkTab), api.OpExplainBoot},
		"/machines/{ref}/power":          {machineTab(machinePowerTab), api.OpMachinePower},
		"/machines/{ref}/setup":          {machineTab(machineSetupTab), api.OpInstallLog},
		"/machines/{ref}/configuration":  {machineTab(machineConfigurationTab), api.OpDeclaration},
		"/machines/{ref}/software":       {machineTab(machineSoftwareTab), api.OpNodeSoftware},
		"/machines/{ref}/logs":           {machineTab(machineLogsTab), api.OpNodeLogs},
		"/machines/{ref}/serial-console": {machineTab(machineConsoleTab), api.OpOpenSerialConsole},
		"/machines/{ref}/burn-in":        {machineTab(machineBurnInTab), api.OpBurnIn},
		"/machines/{ref}/lifecycles":     {machineTab(machineLifecyclesTab), api.OpMachineView},
		"/machines/{ref}/timeline":       {machineTimelinePage, api.OpRegistrationHistory},

		"/comparison": {comparisonPage, api.OpCompareModels},

		"/software": {softwarePage, api.OpFleetSoftware},
		"/power":    {powerPage, api.OpPowerStates},

		"/conditions": {conditionsPage, api.OpConditions},

		"/disks":                    {disksPage, api.OpDisks},
		"/disks/unadopted":          {unadoptedDisksPage, api.OpUnadoptedDisks},
		"/disks/erasures":           {erasuresPage, api.OpErasures},
		"/disks/erasures/{machine}": {certificatesPage, api.OpErasureCertificate},
		"/disks/quorums":            {quorumsPage, api.OpQuorumStatus},
		"/disks/firmware":           {firmwarePage, api.OpFirmwareMinimums},
		"/disks/{id}":               {diskPage, api.OpDisks},

		"/enrollment":          {enrollmentPage, api.OpEnrollmentWindow},
		"/enrollment/tokens":   {tokensPage, api.OpEnrollmentTokens},
		"/enrollment/expected": {expectedMachinesPage, api.OpExpectedMachines},
		"/enrollment/shared":   {sharedIdentitiesPage, api.OpSharedIdentities},

		"/modules":                           {modulesPage, api.OpModules},
		"/modules/{name}":                    {moduleTab(modulePlacementsTab), api.OpModules},
		"/modules/{name}/definition":         {moduleTab(moduleDefinitionTab), api.OpModuleVersions},
		"/modules/{name}/versions":           {moduleTab(moduleVersionsTab), api.OpModuleVersions},
		"/modules/{name}/versions/{version}": {moduleTab(moduleDefinitionTab), api.OpModuleVersions},
		"/modules/{name}/rollouts":           {moduleTab(moduleRolloutsTab), api.OpModules},

		"/placements":                     {placementsPage, api.OpPlacements},
		"/placements/moves":               {movesPage, api.OpMoves},
		"/placements/hooks":               {hookCallsPage, api.OpHookCalls},
		"/placements/claims":              {claimsPage, api.OpClaims},
		"/placements/{id}":                {placementTab(placementOverviewTab), api.OpPlacement},
		"/placements/{id}/logs":           {placementTab(placementLogsTab), api.OpPlacementLogs},
		"/placements/{id}/serial-console": {placementTab(guestConsoleTab), api.OpOpenGuestConsole},
		"/placements/{id}/explanation":    {placementTab(placementExplanationTab), api.OpExplain},

		"/rollouts":        {rolloutsPage, api.OpRollouts},
		"/rollouts/budget": {budgetPage, api.OpBudget},
		"/rollouts/{id}":   {rolloutPage, api.OpRollout},

		"/plans":                        {planPage, api.OpBlueprints},
		"/plans/blueprints":             {blueprintsPage, api.OpBlueprints},
		"/plans/blueprints/{ref}":       {blueprintTab(blueprintChangesTab), api.OpBlueprintDiff},
		"/plans/blueprints/{ref}/nodes": {blueprintTab(blueprintNodesTab), api.OpBlueprint},

		"/packages":      {packagesPage, api.OpPackages},
		"/images":        {imagesPage, api.OpImages},
		"/images/{name}": {imagePage, api.OpImage},

		"/boot/records":       {bootRecordsPage, api.OpBootRecords},
		"/boot/records/{mac}": {bootRecordPage, api.OpExplainBoot},
		"/boot/policy":        {bootPolicyPage, api.OpBootPolicy},
		"/boot/booters":       {bootersPage, api.OpBooters},

		"/access/keys":      {keysPage, api.OpKeys},
		"/access/ca":        {caPage, api.OpCAStatus},
		"/access/operators": {operatorsPage, api.OpOperators},
		"/access/secrets":   {secretsPage, api.OpSecrets},
		"/access/providers": {providersPage, api.OpProviders},

		"/audit":          {auditPage, api.OpAudit},
		"/audit/recovery": {recoveryPage, api.OpRecovery},

		"/replicas": {replicasPage, api.OpReplicas},
		"/doctor":   {doctorPage, api.OpDiagnose},

		"/webhooks":                   {webhooksPage, api.OpWebhooks},
		"/webhooks/{name}":            {webhookPage, api.OpWebhook},
		"/webhooks/{name}/{delivery}": {webhookDeliveryPage, api.OpWebhookDelivery},
	}
}

// allActions returns the actions of all resources.
func allActions() []*action {
	return slices.Concat(
		moduleActions, placementActions, claimActions, fenceActions, rolloutActions, budgetActions, planActions, blueprintActions,
		allMachineActions(),
		diskActions, erasureActions, quorumActions, firmwareActions, enrollmentActions, expectedMachineActions, sharedIdentityActions,
		imageActions, packageActions, bootRecordActions, bootPolicyActions, booterActions,
		keyActions, caActions, masterKeyActions, operatorActions, secretActions, providerActions, auditActions, recoveryActions,
		webhookActions, comparisonActions,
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
		{"Fleet", []navigationItem{
			entry("Machines", "/machines", "server"), entry("Conditions", "/conditions", "warning"),
			entry("Disks", "/disks", "disk"), entry("Comparison", "/comparison", "server"),
			entry("Software", "/software", "module"), entry("Power", "/power", "server"),
			entry("Enrollment", "/enrollment", "enroll"), entry("Agent packages", "/packages", "module"),
		}},
		{"Workloads", []navigationItem{entry("Modules", "/modules", "module"), entry("Placements", "/placements", "placement"), entry("Rollouts", "/rollouts", "rollout"), entry("Plans", "/plans", "plan")}},
		{"Boot", []navigationItem{entry("Images", "/images", "image"), entry("Network boot", "/boot/records", "network")}},
		{"Administration", []navigationItem{entry("Access", "/access/keys", "key"), entry("Webhooks", "/webhooks", "webhook"), entry("Audit log", "/audit", "audit"),
			entry("Control plane", "/replicas", "server"), entry("Doctor", "/doctor", "good")}},
	}
}
