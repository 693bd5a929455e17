package api

// A RestartMethod is how muster restarts a machine into enrollment after a factory reset.
type RestartMethod string

const (
	// RestartByBMC is a power cycle. The machine's MachinePower shows its outcome.
	RestartByBMC RestartMethod = "bmc"
	// RestartByAgent is a reboot by the machine's agent. The agent waits until the booter is ready
	// to serve the machine the enrollment image.
	RestartByAgent RestartMethod = "agent"
)

// Describe returns "its BMC" or "its agent".
func (m RestartMethod) Describe() string {
	if m == RestartByBMC {
		return "its BMC"
	}
	return "its agent"
}

// TypeRestart is the type of the error response to an agent that still uses its API key after a
// factory reset of its machine. It tells the agent to reboot the machine; see RestartByAgent.
const TypeRestart = "urn:muster:problem:restart"

// RevokedDuringPoll is the Problem.State of the error that ends an agent's long poll because its credential,
// which was accepted when the poll began, no longer is. It shows that the agent ran before a reset.
const RevokedDuringPoll = "revoked_during_poll"

// A ResetPlan says what a factory reset would do to a machine.
type ResetPlan struct {
	// Offered, Kept and Lost say what becomes of the settings that operators have recorded for the
	// machine, each as a phrase such as "the name web1". Offered settings appear in the plan of the
	// next setup. Kept settings stay in effect. Lost settings are deleted.
	Offered []string `json:"offered,omitempty"`
	Kept    []string `json:"kept,omitempty"`
	Lost    []string `json:"lost,omitempty"`
	// Restart is how muster can restart the machine. If it is empty, NoRestart says why not, and what to do.
	Restart   RestartMethod `json:"restart,omitempty"`
	NoRestart string        `json:"no_restart,omitempty"`
}
