package api

import (
	"cmp"
	"context"
	"errors"
	"net/netip"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// PowerService controls machines through their BMCs. A machine is named by its server UUID.
// A machine that an operator has imported, but that has not booted yet, is named by the ID of its
// ExpectedMachine.
type PowerService interface {
	// PowerStates returns one page of the machines that have a confirmed BMC.
	PowerStates(ctx context.Context, f PowerFilter) (Page[MachinePower], error)
	// MachinePower returns one machine, whether or not it has a BMC.
	MachinePower(ctx context.Context, machine string) (MachinePower, error)
	// ReadPower is like MachinePower, but first asks the BMC for the power state, and waits up to
	// 10 seconds for the answer. It returns the last observation instead if that is only seconds
	// old, or if the BMC is busy or failing.
	ReadPower(ctx context.Context, machine string) (MachinePower, error)
	// BMCLog reads the newest entries of the BMC's event log, at most MaxBMCLogEntries, oldest first. Their
	// times are by the BMC's clock, and zero if it was not set. The error is CodeConflict if the machine has
	// no BMC, or the BMC fails.
	BMCLog(ctx context.Context, machine string) (LogBatch, error)
	// RequestPower queues an action for all the machines or for none. The outcome appears in
	// each machine's Operation.
	RequestPower(ctx context.Context, r PowerRequest) (RequestedPower, error)
	// ProbeBMC returns the certificate at a Redfish address. It sends no credentials.
	ProbeBMC(ctx context.Context, r ProbeBMCRequest) (BMCCertificate, error)
	// ConfirmBMC logs in to a BMC, checks that it belongs to the machine, and stores it. It
	// replaces any BMC that the machine had before.
	ConfirmBMC(ctx context.Context, machine string, r ConfirmBMCRequest) (MachinePower, error)
	// RemoveBMC deletes the machine's stored BMC, so that muster no longer controls its power. It is
	// not an error if the machine has no BMC.
	RemoveBMC(ctx context.Context, machine string) error
	// RotateBMCPassword starts to give muster's own account in the machine's BMC a new password. The outcome
	// appears in the machine's Account. If no stored password works, the machine's node sets the new one.
	RotateBMCPassword(ctx context.Context, machine string) (MachinePower, error)
}

// The operations of PowerService.
var (
	OpPowerStates = &Operation{
		Route: "GET /v1/power", Actions: []Action{ActMachineRead},
		ID: "list-power", Summary: "List the machines that have a BMC, with their power states",
	}
	OpMachinePower = &Operation{
		Route: "GET /v1/power/{id}", Actions: []Action{ActMachineRead},
		ID:      "get-power",
		Summary: "Get the ownership, BMC and power state of a machine, by server UUID or expected machine ID",
		Limited: LimitedToMachine,
	}
	OpReadPower = &Operation{
		Route: "GET /v1/power/{id}/reading", Actions: []Action{ActMachineRead},
		ID: "read-power", Summary: "Have a machine's BMC read, and get its power state; waits up to 10 seconds",
	}
	OpBMCLog = &Operation{
		Route: "GET /v1/power/{id}/log", Actions: []Action{ActLogRead},
		ID: "get-bmc-log", Summary: "Read the newest entries of the event log of a machine's BMC",
		Timeout: LongTimeout,
	}
	OpRequestPower = &Operation{
		Route: "POST /v1/power", Actions: []Action{ActPower}, DryRun: true,
		ID: "request-power", Summary: "Queue a power action for machines; each machine's operation shows the outcome",
		Status:  202,
		Timeout: LongTimeout,
	}
	OpProbeBMC = &Operation{
		Route: "POST /v1/bmc-probes", Actions: []Action{ActBMCManage},
		ID: "probe-bmc", Summary: "Read the certificate of a Redfish service, without sending credentials",
	}
	OpConfirmBMC = &Operation{
		Route: "PUT /v1/power/{id}/bmc", Actions: []Action{ActBMCManage}, DryRun: true,
		ID:      "confirm-bmc",
		Summary: "Log in to a BMC, check that it belongs to the machine, and store it; a dry run does not call it",
		Timeout: LongTimeout,
	}
	OpRemoveBMC = &Operation{
		Route: "DELETE /v1/power/{id}/bmc", Actions: []Action{ActBMCManage}, DryRun: true,
		ID: "remove-bmc", Summary: "End the power control of a machine",
	}
	OpRotateBMCPassword = &Operation{
		Route: "POST /v1/power/{id}/bmc/rotation", Actions: []Action{ActBMCManage}, DryRun: true,
		ID: "rotate-bmc-password", Summary: "Start to change the password of muster's own account in a BMC",
		Status: 202,
	}
)

// MaxBMCLogEntries is the most entries that PowerService.BMCLog returns.
const MaxBMCLogEntries = 100

// Ownership says whether muster may power and erase a machine.
type Ownership string

const (
	// FleetOwned lets muster power and erase the machine. It is the default for machines that an
	// operator has imported, and for machines that enrolled by network boot.
	FleetOwned Ownership = "fleet"
	// SharedMachine forbids muster to power or erase the machine. It is the default for machines that
	// enrolled with their own operating system.
	SharedMachine Ownership = "shared"
)

// Ownerships lists every Ownership.
var Ownerships = []Ownership{FleetOwned, SharedMachine}

// MaxPowerAge is the age at which an observed power state becomes unknown.
const MaxPowerAge = 3 * time.Minute

// MachinePower is what muster knows about a machine's power.
type MachinePower struct {
	// ID is the server UUID, or the ExpectedMachine ID of an imported machine that has not booted yet.
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	Ownership Ownership `json:"ownership"`
	// SuggestedAddress is where the machine's BMC is thought to be. It is set only while no BMC is
	// confirmed. muster does not log in there until an operator confirms the BMC.
	SuggestedAddress string           `json:"suggested_address,omitempty"`
	SuggestedBy      SuggestionSource `json:"suggested_by,omitempty"`
	BMC              *BMC             `json:"bmc,omitempty"` // nil until an operator confirms one
	// Account is set if an approved setup has created muster's own account in the BMC, or has tried to.
	Account *BMCAccount `json:"account,omitempty"`

	// State is what the BMC reported at ObservedAt. It is PowerUnknown if the last call to the BMC
	// failed, or if the observation is older than MaxPowerAge.
	State      PowerState `json:"state"`
	ObservedAt time.Time  `json:"observed_at,omitzero"`
	Error      string     `json:"error,omitempty"` // why the last call failed
	// Operation is the latest requested action.
	Operation *PowerOperation `json:"operation,omitempty"`
	// RunsStep is set while an operator's step runs on the machine. Only a forced power cut interrupts it.
	RunsStep bool `json:"runs_step,omitempty"`
}

// PowerID returns the ID by which a PowerService knows the machine, or "" if it has none.
func (v MachineView) PowerID() string { return cmp.Or(v.ServerUUID, v.ExpectedID) }

// A SuggestionSource is where the address of an unconfirmed BMC comes from.
type SuggestionSource string

const (
	SuggestedByImport    SuggestionSource = "import"
	SuggestedByInventory SuggestionSource = "inventory" // reported by the machine, so untrusted
)

var (
	bmcHostName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,252}$`)
	// mistypedIPv4 keeps an invalid address, such as 10.0.9.256, from passing as a host name.
	mistypedIPv4 = regexp.MustCompile(`^[0-9.]+$`)

	errMalformedBMCAddress = errors.New("a BMC's address must have the form HOST or HOST:PORT")
)

// SplitBMCAddress splits HOST or HOST:PORT. port is empty for the protocol's default. The
// error does not quote the address, which may be a URL with a password.
func SplitBMCAddress(address string) (host, port string, err error) {
	host = address
	if inner, bracketed := strings.CutPrefix(address, "["); bracketed && strings.HasSuffix(inner, "]") {
		host = strings.TrimSuffix(inner, "]") // an IPv6 address in brackets, without a port
	} else if addrPort, err := netip.ParseAddrPort(address); err == nil {
		host, port = addrPort.Addr().String(), strconv.Itoa(int(addrPort.Port()))
	} else if name, after, _ := strings.Cut(address, ":"); after != "" && !strings.Contains(after, ":") {
		host, port = name, after // with more than one colon, it would be a bare IPv6 address
	}

	ip, err := netip.ParseAddr(host)
	isName := err != nil
	switch {
	case isName && mistypedIPv4.MatchString(host):
		return "", "", errors.New("a BMC's IPv4 address must have four numbers from 0 to 255, without leading zeros")
	case isName && !bmcHostName.MatchString(host), ip.Zone() != "":
		return "", "", errMalformedBMCAddress
	case port == "":
		return host, "", nil
	}

	number, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return "", "", errMalformedBMCAddress
	}
	if number == 0 {
		return "", "", errMalformedBMCAddress
	}
	return host, port, nil
}

// A BMC describes a baseboard management controller that an operator has confirmed as a machine's
// (see PowerService.ConfirmBMC). It never contains the password.
type BMC struct {
	Protocol          BMCProtocol `json:"protocol"`
	Address           string      `json:"address"`
	Username          string      `json:"username"`
	Fingerprint       string      `json:"fingerprint,omitempty"`  // hex SHA-256 of the pinned certificate
	CipherSuite       int         `json:"cipher_suite,omitempty"` // the IPMI cipher suite that worked when the BMC was confirmed
	AllowCipherSuite3 bool        `json:"allow_cipher_suite_3,omitempty"`
	// OwnAccount is set if muster logs in with the account that it has created; see MachinePower.Account.
	OwnAccount bool `json:"own_account,omitempty"`
	// SystemPath is the URL path of the machine's Redfish ComputerSystem. Sessions is set if muster
	// must log in with Redfish sessions, because the BMC lacks Basic authentication.
	SystemPath string `json:"system_path,omitempty"`
	Sessions   bool   `json:"sessions,omitempty"`
	// UUID and Serial identify the machine. Before every action, muster checks that the BMC still
	// reports this identity. If an admin has set AcceptedIdentity, the BMC must report that value
	// instead.
	UUID             string    `json:"uuid,omitempty"`
	Serial           string    `json:"serial,omitempty"`
	AcceptedIdentity string    `json:"accepted_identity,omitempty"`
	ConfirmedAt      time.Time `json:"confirmed_at"`
	ConfirmedBy      string    `json:"confirmed_by"`
	// ClockSkewSeconds is how far a Redfish BMC's clock was ahead when the BMC was confirmed, and
	// is negative if the clock was behind. It is 0 if the difference was less than MinBMCClockSkew.
	// muster never relies on the BMC's clock.
	ClockSkewSeconds int64 `json:"clock_skew_seconds,omitempty"`
}

// MinBMCClockSkew is the smallest error of a BMC's clock that is reported.
const MinBMCClockSkew = 5 * time.Minute

// DescribeClock returns how wrong the BMC's clock was, such as "3h0m0s behind", or "".
func (b BMC) DescribeClock() string {
	switch skew := (time.Duration(b.ClockSkewSeconds) * time.Second).Round(time.Minute); {
	case skew > 0:
		return skew.String() + " ahead"
	case skew < 0:
		return skew.Abs().String() + " behind"
	}
	return ""
}

// A PowerFilter selects machines that have a BMC.
type PowerFilter struct {
	Paging
}

// A ProbeBMCRequest names a Redfish service as HOST or HOST:PORT.
type ProbeBMCRequest struct {
	Address string `json:"address"`
}

// A BMCCertificate is the certificate that a Redfish service presents. It is untrusted.
type BMCCertificate struct {
	Fingerprint string    `json:"fingerprint"` // hex SHA-256
	Subject     string    `json:"subject"`
	NotAfter    time.Time `json:"not_after"`
}

// TypeUnacceptedIdentity is the problem type for a BMC that is refused unless the request sets AcceptIdentity.
const TypeUnacceptedIdentity = "urn:muster:problem:unaccepted-identity"

// TypeBMCUnreachable is the problem type for a BMC that does not answer.
const TypeBMCUnreachable = "urn:muster:problem:bmc-unreachable"

// A ConfirmBMCRequest describes a BMC completely. Nothing is taken from an earlier
// confirmation, so a password that an operator gave can never be sent to another address.
type ConfirmBMCRequest struct {
	Protocol BMCProtocol `json:"protocol"`
	Address  string      `json:"address"` // HOST or HOST:PORT
	Username string      `json:"username,omitempty"`
	Password string      `json:"password,omitempty"`
	// OwnAccount logs in with the account that muster has created, in place of Username and Password. It
	// requires IPMI, whose login does not reveal the password.
	OwnAccount bool `json:"own_account,omitempty"`
	// Fingerprint is the certificate to pin. Redfish requires it.
	Fingerprint string `json:"fingerprint,omitempty"`
	// AllowCipherSuite3 permits IPMI cipher suite 3, which uses SHA-1, for a BMC that lacks suite 17.
	// For a Redfish BMC it affects only the serial console, which uses IPMI.
	AllowCipherSuite3 bool `json:"allow_cipher_suite_3,omitempty"`
	// AcceptIdentity confirms a BMC that does not report the machine's UUID or serial number. A
	// request without it is refused with TypeUnacceptedIdentity, and that problem lists the values
	// which the BMC does report. AcceptIdentity must be one of them, and the BMC must keep
	// reporting it.
	AcceptIdentity string `json:"accept_identity,omitempty"`
}

// A PowerAction is something that a BMC does to its machine.
type PowerAction string

const (
	PowerActionOn          PowerAction = "on"
	PowerActionOff         PowerAction = "off"
	PowerActionShutdown    PowerAction = "shutdown" // graceful; fails if the machine stays on
	PowerActionCycle       PowerAction = "cycle"
	PowerActionNextBoot    PowerAction = "next_boot"
	PowerActionIdentifyOn  PowerAction = "identify_on"
	PowerActionIdentifyOff PowerAction = "identify_off"
)

// PowerActions lists every PowerAction.
var PowerActions = []PowerAction{
	PowerActionOn, PowerActionOff, PowerActionShutdown, PowerActionCycle,
	PowerActionNextBoot, PowerActionIdentifyOn, PowerActionIdentifyOff,
}

// CutsPower reports whether a stops whatever runs on the machine.
func (a PowerAction) CutsPower() bool {
	return a == PowerActionOff || a == PowerActionShutdown || a == PowerActionCycle
}

// PowersOn reports whether a leaves the machine switched on.
func (a PowerAction) PowersOn() bool { return a == PowerActionOn || a == PowerActionCycle }

// DefaultPowerStagger is the delay from one machine to the next in a request that powers several
// machines on.
const DefaultPowerStagger = 2 * time.Second

// MaxPowerStagger is the longest stagger that a request may ask for.
const MaxPowerStagger = 10 * time.Minute

// MaxPowerMachines is the maximum number of machines in a PowerRequest.
const MaxPowerMachines = 1000

// A PowerRequest asks for one action on several machines.
type PowerRequest struct {
	Machines []string    `json:"machines"`
	Action   PowerAction `json:"action"`
	Device   BootDevice  `json:"device,omitempty"` // for PowerActionNextBoot
	// StaggerSeconds replaces DefaultPowerStagger.
	StaggerSeconds int `json:"stagger_seconds,omitempty"`
	// Force cuts the power of nodes that are not drained, regardless of the disruption budget.
	Force  bool   `json:"force,omitempty"`
	Reason string `json:"reason,omitempty"`
	// Confirm names the modules for which the caller accepts the harm that the action would do, such
	// as interrupting their placements. See Impact.
	Confirm []string `json:"confirm,omitempty"`
}

// RequestedPower is the result of a PowerRequest.
type RequestedPower struct {
	OperationID string   `json:"operation_id"` // the same on all the machines
	Impacts     []Impact `json:"impacts,omitempty"`
}

// PowerOutcome is the state of a PowerOperation.
type PowerOutcome string

const (
	PowerPending   PowerOutcome = "pending"
	PowerSucceeded PowerOutcome = "succeeded" // the BMC was read afterward, and showed the action's effect
	PowerFailed    PowerOutcome = "failed"
)

// A PowerOperation is one machine's part of a PowerRequest.
type PowerOperation struct {
	ID          string       `json:"operation_id"`
	Action      PowerAction  `json:"action"`
	Device      BootDevice   `json:"device,omitempty"`
	Force       bool         `json:"force,omitempty"`
	RequestedBy string       `json:"requested_by"`
	StartAt     time.Time    `json:"start_at"`             // when it was requested, plus any stagger
	OffAt       time.Time    `json:"off_at,omitzero"`      // for PowerActionCycle, when the BMC reported the machine as off
	FinishedAt  time.Time    `json:"finished_at,omitzero"` // zero while it is pending
	Outcome     PowerOutcome `json:"outcome"`
	Error       string       `json:"error,omitempty"`
}

// IsPending reports whether o has yet to finish. o may be nil.
func (o *PowerOperation) IsPending() bool { return o != nil && o.Outcome == PowerPending }
