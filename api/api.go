// Package api holds the nouns of the system: the words that the database,
// the wire, the screen and the machine must all understand alike. It decides
// nothing and does nothing: no I/O, no clock, no dice.
//
// The states, modes and scopes are strings because they are stored and sent;
// their spelling is part of the API.
package api

// Fleet is everything an operator can do. The control plane and the HTTP client both implement
// it, so callers such as the CLI work with either. Errors meant for users are *Problem values.
// Functions should accept the narrowest service they need.
type Fleet interface {
	RegistrationService
	SetupService
	EnrollmentService
	RootPasswordService
	TicketService
	MachineService
	ExpectedMachineService
	BootRecordService
	BootPolicyService
	BooterAdminService
	ImageService
	NodeService
	DiskService
	InventoryService
	ClaimService
	DeclarationService
	SecretService
	GrantService
	ModuleService
	BlueprintService
	PlacementQueryService
	PlanService
	KeyService
	AuditService
	EventService
	VersionService
}

// An Event is something that happens to a machine, by its name on the wire:
// the last segment of POST /v1/registrations/{key}/{event}. Package lifecycle
// says what each does.
type Event string
