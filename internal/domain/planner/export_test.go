package planner

// Attempts returns the number of passes in the last plan, or 0 if no declaration was
// invalid.
func (k *Planner) Attempts() int {
	if k.cached == nil {
		return 0
	}
	return k.cached.attempts
}
