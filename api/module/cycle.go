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
	var pathFrom func(name string) []string
	pathFrom = func(name string) []string {
		for _, before := range after[name] {
			if before == m.Name {
				return []string{name, before}
			}
			if seen[before] {
				continue
			}
			seen[before] = true
			if rest := pathFrom(before); rest != nil {
				return slices.Insert(rest, 0, name)
			}
		}
		return nil
	}
	return pathFrom(m.Name)
}
