package strictjson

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
