package planner

// Attempts returns the number of passes in the last plan, or 0 if no declaration was
// invalid.
func (k *Planner) Tries() int {
	if k.known == nil {
		return 0
	}
	return k.known.tries
}
