package module

import "slices"

// Circle returns a dependency cycle through m, starting and ending with m's name, or
// nil if there is none. m takes the place of any module of the same name in others.
func Circle(m *Module, others []Module) []string {
	after := map[string][]string{}
	for i := range others {
		after[others[i].Name] = others[i].After
	}
	after[m.Name] = m.After
	seen := map[string]bool{}
	var way func(name string) []string
	way = func(name string) []string {
		for _, before := range after[name] {
			if before == m.Name {
				return []string{name, before}
			}
			if seen[before] {
				continue
			}
			seen[before] = true
			if rest := way(before); rest != nil {
				return slices.Insert(rest, 0, name)
			}
		}
		return nil
	}
	return way(m.Name)
}
