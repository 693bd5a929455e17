package planner

// markRebooting marks the nodes that hold a share of the budget for a reboot.
func (p *plan) markRebooting() {}

// advanceReboots advances the reboot rollouts.
func (p *plan) advanceReboots() {}
