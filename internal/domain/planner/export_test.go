package planner

// Tries is how often all was planned the last time, if anything could not be said.
func (k *Planner) Tries() int {
	if k.known == nil {
		return 0
	}
	return k.known.tries
}
