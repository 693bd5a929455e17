package api

import "time"

// A BootExplanation describes the boot status of a NIC, its cause and possible
// remedies.
type BootExplanation struct {
	MAC string    `json:"mac"`
	At  time.Time `json:"at"` // time of the evaluation
	// Verdict is the machine-readable summary.
	Verdict ExplainVerdict `json:"verdict"`
	// Cause is the reason for the booter's decision if Verdict is BootSilent or
	// BootRefused. Otherwise it names what is blocking the machine.
	Cause       string     `json:"cause,omitempty"`
	Summary     string     `json:"summary"`         // one or two sentences
	Since       *time.Time `json:"since,omitempty"` // when the boot entered the status in Verdict
	LastRequest *time.Time `json:"last_request,omitempty"`

	Record   BootRecord        `json:"record"`
	Machine  *ExplainedMachine `json:"machine,omitempty"`
	Firmware *BootFirmware     `json:"firmware,omitempty"` // from the last DHCP message
	// Now is the boot decision that the NIC's last DHCP message would get if it arrived
	// now.
	Now     *BootVerdict      `json:"now,omitempty"`
	Booters []ExplainedBooter `json:"booters"`
	Steps   []ExplainedStep   `json:"steps"` // from all booters, oldest first
	// Others lists the requests for this NIC's boot files that came from an IP address other than
	// the NIC's. They do not affect Verdict.
	Others []ExplainedStep `json:"others,omitempty"`
	Advice []BootAdvice    `json:"advice"`
}

// ExplainVerdict is the overall status of a boot.
type ExplainVerdict string

const (
	BootNeverSeen ExplainVerdict = "never_seen" // no booter has seen the NIC
	BootSilent    ExplainVerdict = "silent"     // booters ignore the NIC's DHCP messages
	BootRefused   ExplainVerdict = "refused"    // the NIC got an address, but a later request was refused
	BootStuck     ExplainVerdict = "stuck"      // the machine was served but did not reach the next boot stage
	BootLoop      ExplainVerdict = "loop"       // the machine keeps repeating the same boot stage
	BootUnderway  ExplainVerdict = "underway"   // the machine is being served now
	BootBooted    ExplainVerdict = "booted"     // the machine downloaded all files and has not been seen since
	BootWaiting   ExplainVerdict = "waiting"    // the machine booted and is waiting for an operator
	BootInstall   ExplainVerdict = "installing" // the machine is being set up
	BootRunning   ExplainVerdict = "running"    // the machine booted and its agent is reporting
	BootElsewhere ExplainVerdict = "elsewhere"  // the machine accepts another DHCP server's offers
)

// An ExplainedMachine summarizes the registration that a NIC belongs to.
type ExplainedMachine struct {
	ServerUUID  string            `json:"server_uuid"`
	State       RegistrationState `json:"state"`
	Hostname    string            `json:"hostname,omitempty"`
	Serial      string            `json:"serial,omitempty"`
	LastSeen    time.Time         `json:"last_seen"`
	Surveyed    bool              `json:"surveyed"` // the machine's disks have been inspected
	SurveyError string            `json:"survey_error,omitempty"`
	LastError   string            `json:"last_setup_error,omitempty"`
	Conflicts   int               `json:"conflicts,omitempty"`
}

// A BootSender is the kind of software that sent a DHCP message.
type BootSender string

const (
	SenderFirmware BootSender = "firmware"
	SenderIPXE     BootSender = "ipxe"
	SenderSystem   BootSender = "system"
)

// String returns the sender's name in a form that can be used within a sentence.
func (s BootSender) String() string {
	switch s {
	case SenderIPXE:
		return "iPXE"
	case SenderSystem:
		return "an operating system"
	}
	return string(s)
}

// BootFirmware describes the sender of a DHCP message.
type BootFirmware struct {
	Message          string     `json:"message"` // DISCOVER, REQUEST, …
	Stage            BootSender `json:"stage"`
	Arch             int        `json:"arch"` // option 93; negative if absent
	Name             string     `json:"name"` // name of the architecture
	Class            string     `json:"class,omitempty"`
	UUID             string     `json:"uuid,omitempty"`
	Giaddr           string     `json:"giaddr,omitempty"` // address of the DHCP relay that forwarded the message
	Circuit          string     `json:"circuit_id,omitempty"`
	Server           string     `json:"server,omitempty"` // option 54: the DHCP server that the client selected
	RequestedAddress string     `json:"requested_address,omitempty"`
}

// An ExplainedBooter is the status of a booter with respect to one NIC.
type ExplainedBooter struct {
	Booter   string     `json:"booter"`
	LastSeen *time.Time `json:"last_seen,omitempty"`
	Alive    bool       `json:"alive"`  // the booter reported within the last two minutes
	Behind   int64      `json:"behind"` // number of entries in the control plane's feed of changes that the booter has not applied
	Staged   bool       `json:"staged"` // the booter has the image that the NIC is to boot, or the NIC has no image
	Seen     bool       `json:"seen"`   // the booter has seen this NIC
	Errors   []string   `json:"errors,omitempty"`
}

// An ExplainedStep is a DHCP, TFTP or HTTP exchange and the booter that handled it.
type ExplainedStep struct {
	Booter string `json:"booter"`
	BootStep
}

// BootAdvice is a suggested remedy. Command is a complete command line, or empty if no
// command applies.
type BootAdvice struct {
	Text    string `json:"text"`
	Command string `json:"command,omitempty"`
}
