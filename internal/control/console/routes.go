package console

import (
	"slices"

	"muster.internal/api"
)

// A route is a page of the console.
type route struct {
	build pageFunc
	// needs is the most restricted of the API operations that the page cannot do without. Only operators
	// who may call that operation see links to the page. It is nil if the page calls none.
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
		"/machines/{ref}/conditions":     {machineTab(machineHealthTab), api.OpMachineConditions},
		"/machines/{ref}/disks":          {machineTab(machineDisksTab), api.OpDisks},
		"/machines/{ref}/power":          {machineTab(machinePowerAndBootTab), api.OpMachinePower},
		"/machines/{ref}/setup":          {machineTab(machineSetupTab), api.OpInstallLog},
		"/machines/{ref}/configuration":  {machineTab(machineConfigurationTab), api.OpDeclaration},
		"/machines/{ref}/software":       {machineTab(machineSoftwareTab), api.OpNodeSoftware},
		"/machines/{ref}/logs":           {machineTab(machineLogsTab), api.OpNodeLogs},
		"/machines/{ref}/serial-console": {machineTab(machineConsoleTab), api.OpOpenSerialConsole},
		"/machines/{ref}/timeline":       {machineTimelinePage, api.OpRegistrationHistory},

		"/comparison": {comparisonPage, api.OpCompareModels},

		"/software": {softwarePage, api.OpFleetSoftware},
		"/power":    {powerPage, api.OpPowerStates},

		"/conditions": {conditionsPage, api.OpConditions},

		"/disks":                    {disksPage, api.OpDisks},
		"/disks/unadopted":          {unadoptedDisksPage, api.OpUnadoptedDisks},
		"/disks/erasures":           {erasuresPage, api.OpErasures},
		"/disks/erasures/{machine}": {certificatesPage, api.OpErasureCertificate},
		"/disks/firmware":           {firmwarePage, api.OpFirmwareMinimums},
		"/disks/{id}":               {diskPage, api.OpDisks},

		"/enrollment":          {enrollmentPage, api.OpWindow},
		"/enrollment/tokens":   {tokensPage, api.OpEnrollmentTokens},
		"/enrollment/expected": {expectedMachinesPage, api.OpExpectedMachines},
		"/enrollment/shared":   {sharedIdentitiesPage, api.OpSharedIdentities},

		"/modules":                           {modulesPage, api.OpModules},
		"/modules/{name}":                    {moduleTab(modulePlacementsTab), api.OpModules},
		"/modules/{name}/definition":         {moduleTab(moduleDefinitionTab), api.OpModuleVersions},
		"/modules/{name}/versions":           {moduleTab(moduleVersionsTab), api.OpModuleVersions},
		"/modules/{name}/versions/{version}": {moduleTab(moduleDefinitionTab), api.OpModuleVersions},
		"/modules/{name}/logs":               {moduleTab(moduleLogsTab), api.OpPlacementLogs},
		"/modules/{name}/explanation":        {moduleTab(moduleExplanationTab), api.OpExplain},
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

		"/plans": {planPage, api.OpBlueprints},

		"/packages":      {packagesPage, api.OpPackages},
		"/images":        {imagesPage, api.OpImages},
		"/images/{name}": {imagePage, api.OpImage},

		"/boot/records":       {bootRecordsPage, api.OpBootRecords},
		"/boot/records/{mac}": {bootRecordPage, api.OpExplainBoot},
		"/boot/policy":        {bootPolicyPage, api.OpBootPolicy},
		"/boot/booters":       {bootersPage, api.OpBooters},

		"/access/keys":      {keysPage, api.OpKeys},
		"/access/operators": {operatorsPage, api.OpOperators},
		"/access/secrets":   {secretsPage, api.OpSecrets},

		"/audit":          {auditPage, api.OpAudit},
		"/audit/recovery": {recoveryPage, api.OpRecovery},

		"/replicas": {replicasPage, api.OpReplicas},
		"/doctor":   {doctorPage, api.OpDiagnose},

		"/webhooks":                   {webhooksPage, api.OpWebhooks},
		"/webhooks/{name}":            {webhookPage, api.OpWebhooks},
		"/webhooks/{name}/{delivery}": {webhookDeliveryPage, api.OpWebhookDelivery},

		documentationPath + "{name...}": {documentationPage, nil},
	}
}

// allActions returns the actions of all resources.
func allActions() []*action {
	return slices.Concat(
		moduleActions,
		moduleRestartActions,
		placementActions,
		claimActions,
		fenceActions,
		rolloutActions,
		budgetActions,
		allMachineActions(),
		diskActions,
		erasureActions,
		firmwareActions,
		enrollmentActions,
		expectedMachineActions,
		sharedIdentityActions,
		imageActions,
		packageActions,
		bootRecordActions,
		bootPolicyActions,
		booterActions,
		keyActions,
		operatorActions,
		secretActions,
		auditActions,
		recoveryActions,
		webhookActions,
		comparisonActions,
	)
}
