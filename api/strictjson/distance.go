package strictjson

// Nearest returns the first of the names that typed most likely is a misspelling of, or "".
func Nearest(typed string, names []string) (nearest string) {
	least := min(len(typed)/3, 2) + 1 // otherwise any short name would be near any other
	for _, name := range names {
		if len(typed) >= len(name)+least {
			continue // it cannot be near, and typed may be very long
		}
		if distance := EditDistance(typed, name); distance < least {
			nearest, least = name, distance
		}
	}
	return nearest
}

// EditDistance returns how many insertions, deletions, substitutions and swaps of adjacent
// bytes turn a into b. It finds the valid name that an unknown one may stand for.
func EditDistance(a, b string) int {
	d := make([][]int, len(a)+1)
	for i := range d {
		d[i] = make([]int, len(b)+1)
		for k := range d[i] {
			switch {
			case i == 0 || k == 0:
				d[i][k] = i + k
			case a[i-1] == b[k-1]:
				d[i][k] = d[i-1][k-1]
			case i > 1 && k > 1 && a[i-1] == b[k-2] && a[i-2] == b[k-1]:
				d[i][k] = 1 + min(d[i-2][k-2], d[i-1][k], d[i][k-1])
			default:
				d[i][k] = 1 + min(d[i-1][k-1], d[i-1][k], d[i][k-1])
			}
		}
	}
	return d[len(a)][len(b)]
}
