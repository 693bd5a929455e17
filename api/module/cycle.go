package module

import "slices"

// FindCycle returns a dependency cycle through m, starting and ending with m's name, or
// nil if there is none. m takes the place of any module of the same name in others.
func FindCycle(m *Module, others []Module) []string {
	after := map[string][]string{}
	for i := range others {
		after[others[i].Name] = others[i].After
	}
	after[m.Name] = m.After
	seen := map[string]bool{}
	// pathFrom returns a chain of dependencies that leads from the named module to m, or nil.
	var pathFrom func(name string) []string
	pathFrom = func(name string) []string {
		for _, dependency := range after[name] {
			if dependency == m.Name {
				return []string{name, dependency}
			}
			if seen[dependency] {
				continue
			}
			seen[dependency] = true
			if rest := pathFrom(dependency); rest != nil {
				return slices.Insert(rest, 0, name)
			}
		}
		return nil
	}
	return pathFrom(m.Name)
}
