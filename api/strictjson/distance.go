package strictjson

// Nearest returns the name that the typed word most likely misspells, or "" if no name is close.
// Among equally close names, it returns the first.
func Nearest(typed string, names []string) (nearest string) {
	// Allow one edit for every three bytes, up to two. Otherwise all short names would be close.
	maxDistance := min(len(typed)/3, 2)
	for _, name := range names {
		if len(typed)-len(name) > maxDistance {
			continue // the name is too short to be close; this avoids a slow comparison with a very long word
		}
		if distance := EditDistance(typed, name); distance <= maxDistance {
			nearest = name
			maxDistance = distance - 1 // a later name must be closer
		}
	}
	return nearest
}

// EditDistance returns how many insertions, deletions, substitutions and swaps of adjacent
// bytes turn a into b. This is the optimal string alignment distance.
func EditDistance(a, b string) int {
	// d[i][k] is the distance between a[:i] and b[:k].
	d := make([][]int, len(a)+1)
	for i := range d {
		d[i] = make([]int, len(b)+1)
		for k := range d[i] {
			switch {
			case i == 0 || k == 0:
				d[i][k] = i + k
			case a[i-1] == b[k-1]:
				d[i][k] = d[i-1][k-1]
			case endsAreSwapped(a[:i], b[:k]):
				d[i][k] = 1 + min(d[i-2][k-2], d[i-1][k], d[i][k-1])
			default:
				d[i][k] = 1 + min(d[i-1][k-1], d[i-1][k], d[i][k-1])
			}
		}
	}
	return d[len(a)][len(b)]
}

// endsAreSwapped reports whether a and b end in the same two bytes, in opposite order.
func endsAreSwapped(a, b string) bool {
	if len(a) < 2 || len(b) < 2 {
		return false
	}
	return a[len(a)-1] == b[len(b)-2] && a[len(a)-2] == b[len(b)-1]
}
