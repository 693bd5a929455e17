package store

import "muster.internal/internal/control/db"

var packageBlobsQuery = db.Define("packages/blobs", `SELECT digest, name FROM packages`)

// PackageBlobs returns the digests of the agent's packages, each with a file name.
func PackageBlobs(from db.Querier) (map[string]string, error) {
	used := map[string]string{}
	err := from.Each(packageBlobsQuery, nil, func(scan func(...any) error) error {
		var digest, name string
		err := scan(&digest, &name)
		used[digest] = name
		return err
	})
	return used, err
}
