package admission

import (
	"cmp"
	"reflect"
	"strconv"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// These limits apply to every field that has no larger maxLength or maxItems tag, and is not in the
// exceptions table.
const (
	MaxText        = 512  // bytes in a message of a node or booter; a longer text is cut
	MaxRequestText = 1024 // bytes in any other request; a longer text is refused
	MaxItems       = 1024 // items; a longer list or map is refused, because a truncated list could mislead
)

const (
	maxReason = 1024      // bytes of an error message
	maxRef    = 4096 + 64 // bytes of a resource reference: the longest path plus the resource's kind
)

// A limit restricts the size of one field, and of the elements, keys and values in that field.
type limit struct {
	text  int // the maximum length in bytes; 0 means the default
	items int // the maximum length of a list or map, which for a []byte is in bytes; 0 means the default
	// name is true for text that must stay equal to a name in a declaration. Such names may contain Unicode
	// format characters, so only control characters cause the text to be cleaned.
	name bool
	// verbatim leaves the field of a machine's message untouched, because its handler parses or shortens it.
	// Text beyond the limit is then refused, and the limit is the default for the structs in the field.
	verbatim bool
}

// Limits that several fields share.
var (
	// fleetList has an entry for each machine or disk of a fleet.
	fleetList = limit{items: api.DefaultValueLimit}
	sshKeys   = limit{text: 32 << 10} // enough for a certificate
	selector  = limit{text: 64 << 10} // a term may list many values
	contents  = limit{text: resource.MaxBytes}
	sysinfo   = limit{verbatim: true, items: api.SysinfoBodyLimit}
	// relayed is what a booter passes on from any device on its network. The handler keeps only a part of it,
	// and an odd value must not make the request fail.
	relayed = limit{verbatim: true, text: api.DefaultBodyLimit, items: api.DefaultValueLimit}
)

// documents holds the default limits within the types that describe software. They contain scripts, keys and
// lists of packages, which the tools on a node accept at almost any size. Their validation has finer limits.
var documents = map[reflect.Type]limit{
	reflect.TypeFor[module.Module]():         {text: 1 << 20, items: resource.MaxResources},
	reflect.TypeFor[api.NodeConfiguration](): {text: 1 << 20, items: resource.MaxResources},
	reflect.TypeFor[resource.Declaration]():  {text: 1 << 20, items: resource.MaxResources},
	reflect.TypeFor[api.Image]():             {text: 1 << 20, items: api.MaxPackages},
}

// A field is a struct type and the name of one of its fields.
type field struct {
	of   reflect.Type
	name string
}

func fieldOf[T any](name string) field { return field{reflect.TypeFor[T](), name} }

// limitOf returns the limit of the field f of a struct.
func limitOf(parent reflect.Type, f reflect.StructField, defaults limit) limit {
	l := exceptions[field{parent, f.Name}]
	taggedText, _ := strconv.Atoi(cmp.Or(f.Tag.Get("maxLength"), "0"))
	taggedItems, _ := strconv.Atoi(cmp.Or(f.Tag.Get("maxItems"), "0"))
	l.text = cmp.Or(l.text, max(taggedText, defaults.text))
	l.items = cmp.Or(l.items, max(taggedItems, defaults.items))
	return l
}

// exceptions holds the fields for which the default limits do not fit.
var exceptions = map[field]limit{
	// The requests of operators and API keys. Where the operation has a limit of its own, twice that is
	// allowed here, so that a caller who is a little over gets the operation's more helpful error.
	fieldOf[api.AcceptRollbackRequest]("Confirm"):          fleetList,
	fieldOf[api.AcceptanceChange]("Accept"):                {text: 4096, items: 4096},
	fieldOf[api.AcceptanceChange]("Withdraw"):              {text: 4096, items: 4096},
	fieldOf[api.AcknowledgeForeignRequest]("Workloads"):    {items: 4096},
	fieldOf[api.AddProviderRequest]("URL"):                 {text: 8 << 10},
	fieldOf[api.AddWebhookRequest]("URL"):                  {text: 2 * api.MaxWebhookURLLen},
	fieldOf[api.AdminNetwork]("Giaddrs"):                   {items: 4096},
	fieldOf[api.Configuration]("Modules"):                  {items: 4096},
	fieldOf[api.ApplyRequest]("Confirm"):                   fleetList,
	fieldOf[api.Configuration]("Nodes"):                    fleetList,
	fieldOf[api.Configuration]("ExpectedMachines"):         fleetList,
	fieldOf[api.BootChange]("KernelArgs"):                  {text: 4096},
	fieldOf[api.BootPolicy]("Allow"):                       fleetList,
	fieldOf[api.BootPolicy]("Networks"):                    {items: 4096},
	fieldOf[api.BootPolicy]("NodeConfig"):                  {text: 64 << 10},
	fieldOf[api.BootPolicy]("SSHKeys"):                     sshKeys,
	fieldOf[api.BudgetChange]("PatchSelector"):             selector,
	fieldOf[api.BulkLabelChange]("IDs"):                    fleetList,
	fieldOf[api.DryRunRequest]("Requests"):                 fleetList,
	fieldOf[api.FinishSSORequest]("Code"):                  {text: 8 << 10}, // the identity provider chooses its length
	fieldOf[api.FinishSSORequest]("Error"):                 {text: 8 << 10},
	fieldOf[api.FinishSSORequest]("Handle"):                {text: 16 << 10},
	fieldOf[api.ForceRebootRequest]("Confirm"):             fleetList,
	fieldOf[api.ForceRebootRequest]("NodeIDs"):             fleetList,
	fieldOf[api.LabelChange]("Confirm"):                    fleetList,
	fieldOf[api.MachineChange]("IDs"):                      fleetList,
	fieldOf[api.MachineChange]("Note"):                     {text: 2 * api.MaxNoteBytes},
	fieldOf[api.MachineImport]("Confirm"):                  fleetList,
	fieldOf[api.MachineImport]("Rows"):                     {items: 2 * api.MaxImportRows},
	fieldOf[api.MaintenanceConfiguration]("PatchSelector"): selector,
	fieldOf[api.NodeConfiguration]("Values"):               contents,
	fieldOf[api.PatchRequest]("GiveUp"):                    fleetList,
	fieldOf[api.PatchRequest]("NodeIDs"):                   fleetList,
	fieldOf[api.PatchRequest]("Remove"):                    fleetList,
	fieldOf[api.RebootRequest]("GiveUp"):                   fleetList,
	fieldOf[api.RebootRequest]("NodeIDs"):                  fleetList,
	fieldOf[api.RebootRequest]("Remove"):                   fleetList,
	fieldOf[api.Request]("Body"):                           {items: api.MaxApplyBytes}, // checked when that request is served
	fieldOf[api.ConflictResolution]("Ref"):                 {text: maxRef},
	fieldOf[api.ResumeRolloutRequest]("AcceptDifferences"): fleetList,
	fieldOf[api.SecretValue]("Value"):                      {text: 2 * api.MaxSecret},
	fieldOf[api.SerialInput]("Data"):                       {items: 2 * api.MaxSerialInput},
	fieldOf[api.SetupRequest]("Network"):                   {text: 256 << 10}, // a netplan file
	fieldOf[api.SetupRequest]("Note"):                      {text: 2 * api.MaxNoteBytes},
	fieldOf[api.SetupRequest]("SSHKeys"):                   sshKeys,
	fieldOf[api.SetupRequest]("UserData"):                  {text: 2 * api.MaxUserData},
	fieldOf[module.Module]("Values"):                       contents,
	fieldOf[resource.Declaration]("Values"):                contents,
	fieldOf[resource.File]("Content"):                      contents,
	fieldOf[resource.File]("ContentBase64"):                contents,
	fieldOf[resource.File]("Template"):                     contents,

	// The messages of nodes and booters.
	fieldOf[resource.Report]("Lines"):  {items: 2 * resource.MaxResources},
	fieldOf[resource.Revert]("Reason"): {text: maxReason},
	fieldOf[resource.Line]("Reason"):   {text: maxReason},

	fieldOf[api.DeclarationDigests]("Digests"):     {text: maxRef, items: 2 * resource.MaxResources, name: true},
	fieldOf[api.DeclarationDigests]("Data"):        {items: resource.MaxResources},
	fieldOf[api.ErasureFailure]("Message"):         {text: maxReason},
	fieldOf[api.Hardware]("Settings"):              {verbatim: true, text: api.DefaultBodyLimit, items: api.DefaultValueLimit},
	fieldOf[api.LinkPoll]("Erasing"):               {text: 4096},
	fieldOf[api.LinkPoll]("Orders"):                {items: api.MaxOrderReports},
	fieldOf[api.LogBatch]("Lines"):                 {items: 4096},
	fieldOf[api.PackageList]("Packages"):           {items: api.MaxPackages},
	fieldOf[api.PackageList]("Updates"):            {items: api.MaxPackages},
	fieldOf[api.PatchVersions]("Versions"):         {items: api.MaxPatchUpdates},
	fieldOf[api.SoftwareSummary]("RebootReasons"):  {items: 8},
	fieldOf[api.SoftwareSummary]("Unchecked"):      {items: 8},
	fieldOf[api.SoftwareSummary]("SecurityBlocks"): {text: 32, items: 8},
	fieldOf[api.LogUpload]("Output"):               {items: api.MaxConsoleOutput},
	fieldOf[resource.GuestStatus]("Addresses"):     {text: 45, items: 16},
	fieldOf[api.Profile]("Facts"):                  {items: 64},
	fieldOf[api.Profile]("Profile"):                {items: 256 << 10}, // bytes; enough for a pool of a thousand disks

	fieldOf[api.Services]("Running"):   {items: api.MaxUnits},
	fieldOf[api.Services]("Starting"):  {items: api.MaxUnits},
	fieldOf[api.Services]("Failed"):    {items: api.MaxUnits},
	fieldOf[api.Services]("Installed"): {items: api.MaxUnits},
	fieldOf[api.Services]("Declared"):  {items: api.MaxUnits},

	fieldOf[api.Leftovers]("Kernels"):      {text: 128, items: api.MaxLeftovers},
	fieldOf[api.Leftovers]("Roots"):        {text: 64, items: api.MaxLeftovers},
	fieldOf[api.TurnCheck]("Requirements"): {items: 8},
	fieldOf[api.TurnCheck]("Unmet"):        {items: 8 * api.MaxCheckNotes},
	fieldOf[api.Requirement]("Faults"):     {items: api.MaxCheckNotes},
	fieldOf[api.Requirement]("Unchecked"):  {items: api.MaxCheckNotes},

	fieldOf[api.ModuleCertificateRequest]("CSR"): {verbatim: true, text: 16 << 10},
	fieldOf[api.ModuleCertificateRequest]("CRL"): {verbatim: true, text: api.DefaultBodyLimit},

	fieldOf[api.BooterStatus]("Staged"):         {text: 80, items: 1000},
	fieldOf[api.BooterStatus]("Errors"):         {text: maxReason, items: api.MaxBooterErrors},
	fieldOf[api.BooterStatus]("StagingErrors"):  {text: maxReason, items: api.MaxBooterErrors},
	fieldOf[api.BooterStatus]("Counters"):       {text: 64, items: 1000},
	fieldOf[api.BooterStatus]("OtherAddresses"): {items: 4096},
	fieldOf[api.BooterStatus]("OtherServers"):   {items: api.MaxBooterErrors},
	fieldOf[api.BooterStatus]("Loops"):          {items: 1000},
	fieldOf[api.BooterStatus]("Sessions"):       {items: 10_000},

	fieldOf[api.Announcement]("Sysinfo"): sysinfo,
	fieldOf[api.Sighting]("ServiceTag"):  relayed,
	fieldOf[api.BootTrace]("Steps"):      relayed,
	fieldOf[api.BootTrace]("Others"):     relayed,
	fieldOf[api.StepReport]("Disks"):     relayed,
	fieldOf[api.StepReport]("Output"):    relayed,
	fieldOf[api.Survey]("Disks"):         relayed,
	fieldOf[api.Survey]("Warnings"):      relayed,
	fieldOf[api.SetupProgress]("Steps"):  relayed,
	fieldOf[api.SetupOutcome]("Reason"):  relayed,
	fieldOf[api.SetupOutcome]("Log"):     relayed,
	fieldOf[api.SetupOutcome]("Stdout"):  relayed,
	fieldOf[api.SetupOutcome]("Stderr"):  relayed,

	fieldOf[api.CertificateRequest]("CSR"):  {verbatim: true, text: api.SmallBodyLimit},
	fieldOf[api.QuorumReport]("State"):      {verbatim: true, items: api.MaxQuorumReportSize},
	fieldOf[api.RegisterRequest]("Sysinfo"): sysinfo,
	fieldOf[api.EnrollRequest]("Sysinfo"):   sysinfo,
	fieldOf[api.RefreshRequest]("Sysinfo"):  sysinfo,
}
