package api

// A RestartMethod is how muster restarts a machine into enrollment after a factory reset.
type RestartMethod string

const (
	// RestartByBMC is a power cycle. The machine's MachinePower shows its outcome.
	RestartByBMC RestartMethod = "bmc"
	// RestartByAgent is a reboot, which the agent begins once the booter would enroll the machine.
	RestartByAgent RestartMethod = "agent"
)

// Describe returns "its BMC" or "its agent".
func (m RestartMethod) Describe() string {
	if m == RestartByBMC {
		return "its BMC"
	}
	return "its agent"
}

// TypeRestart is the problem type with which the key of a reset machine is rejected, if its agent
// is to restart it.
const TypeRestart = "urn:muster:problem:restart"

// A ResetPlan says what a factory reset would do to a machine.
type ResetPlan struct {
	// Offered, Kept and Lost name what operators have recorded, in phrases such as "the name web1". The next
	// setup's plan has what is offered. What is kept stays in effect.
	Offered []string `json:"offered,omitempty"`
	Kept    []string `json:"kept,omitempty"`
	Lost    []string `json:"lost,omitempty"`
	// Restart is how muster can restart the machine. If it is empty, NoRestart says why not, and what to do.
	Restart   RestartMethod `json:"restart,omitempty"`
	NoRestart string        `json:"no_restart,omitempty"`
}
