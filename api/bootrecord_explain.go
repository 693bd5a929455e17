package api

import "time"

// A BootExplanation says how a NIC's boot stands, why, and what can be done.
type BootExplanation struct {
	MAC string    `json:"mac"`
	At  time.Time `json:"at"` // when this was true
	// Verdict is the whole in one word; programs may compare it.
	Verdict ExplainVerdict `json:"verdict"`
	// Cause is, with silent and refused, the decision's reason; else what holds
	// the machine up, by name.
	Cause       string     `json:"cause,omitempty"`
	Summary     string     `json:"summary"`         // one or two sentences
	Since       *time.Time `json:"since,omitempty"` // the verdict holds since
	LastRequest *time.Time `json:"last_request,omitempty"`

	Record   BootRecord        `json:"record"`
	Machine  *ExplainedMachine `json:"machine,omitempty"`
	Firmware *BootFirmware     `json:"firmware,omitempty"` // of its last DHCP message
	// Now is what the last DHCP message would be answered at this moment.
	Now     *BootVerdict      `json:"now,omitempty"`
	Booters []ExplainedBooter `json:"booters"`
	Steps   []ExplainedStep   `json:"steps"` // of all booters, oldest first
	Advice  []BootAdvice      `json:"advice"`
}

// ExplainVerdict is how a boot stands.
type ExplainVerdict string

const (
	BootNeverSeen ExplainVerdict = "never_seen" // no booter has heard of it
	BootSilent    ExplainVerdict = "silent"     // its DHCP messages are not answered
	BootRefused   ExplainVerdict = "refused"    // it got an address, and then not what it asked for
	BootStuck     ExplainVerdict = "stuck"      // it was served, and did not come to the next stage
	BootLoop      ExplainVerdict = "loop"       // it goes through the same stage again and again
	BootUnderway  ExplainVerdict = "underway"   // it is being served right now
	BootBooted    ExplainVerdict = "booted"     // it got all of its files and has not been heard of since
	BootWaiting   ExplainVerdict = "waiting"    // it booted and waits for an operator
	BootInstall   ExplainVerdict = "installing" // it is being set up
	BootRunning   ExplainVerdict = "running"    // it booted, and its host reports
	BootElsewhere ExplainVerdict = "elsewhere"  // it takes another server's offers
)

// An ExplainedMachine is what matters here of a NIC's registration.
type ExplainedMachine struct {
	ServerUUID string            `json:"server_uuid"`
	State      RegistrationState `json:"state"`
	Hostname   string            `json:"hostname,omitempty"`
	Serial     string            `json:"serial,omitempty"`
	LastSeen   time.Time         `json:"last_seen"`
	Surveyed   bool              `json:"surveyed"`
	LastError  string            `json:"last_setup_error,omitempty"`
	Conflicts  int               `json:"conflicts,omitempty"`
}

// BootFirmware is what a DHCP message tells of who sent it.
type BootFirmware struct {
	Message          string `json:"message"` // DISCOVER, REQUEST, …
	Stage            string `json:"stage"`   // firmware, iPXE or an operating system
	Arch             int    `json:"arch"`    // option 93; below 0: absent
	Name             string `json:"name"`    // of the architecture
	Class            string `json:"class,omitempty"`
	UUID             string `json:"uuid,omitempty"`
	Giaddr           string `json:"giaddr,omitempty"`
	Circuit          string `json:"circuit_id,omitempty"`
	Server           string `json:"server,omitempty"`            // option 54: the server that it chose
	RequestedAddress string `json:"requested_address,omitempty"` // the address that it asks for
}

// An ExplainedBooter is how a booter fares, as far as this NIC is concerned.
type ExplainedBooter struct {
	Booter   string     `json:"booter"`
	LastSeen *time.Time `json:"last_seen,omitempty"`
	Alive    bool       `json:"alive"`  // it reported within the last two minutes
	Behind   int64      `json:"behind"` // changes that it has not followed yet
	Staged   bool       `json:"staged"` // it has the image that this NIC boots; true when there is none
	Seen     bool       `json:"seen"`   // it heard this NIC
	Errors   []string   `json:"errors,omitempty"`
}

// An ExplainedStep is an exchange with the booter that took part in it.
type ExplainedStep struct {
	Booter string `json:"booter"`
	BootStep
}

// BootAdvice is something that an operator can do; Command is complete, and
// empty when it is nothing that a command does.
type BootAdvice struct {
	Text    string `json:"text"`
	Command string `json:"command,omitempty"`
}
