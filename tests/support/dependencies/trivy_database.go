// Write a bbolt file, the format of Trivy's database. The argument is its path.
// The standard input is a JSON list of rows: names of nested buckets, then a key and its value.
package main

import (
	"encoding/json"
	"log"
	"os"

	"go.etcd.io/bbolt"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	var rows [][]string
	check(json.NewDecoder(os.Stdin).Decode(&rows))
	database, err := bbolt.Open(os.Args[1], 0o600, nil)
	check(err)
	transaction, err := database.Begin(true)
	check(err)
	for _, row := range rows {
		key := len(row) - 2
		bucket, err := transaction.CreateBucketIfNotExists([]byte(row[0]))
		check(err)
		for _, name := range row[1:key] {
			bucket, err = bucket.CreateBucketIfNotExists([]byte(name))
			check(err)
		}
		check(bucket.Put([]byte(row[key]), []byte(row[key+1])))
	}
	check(transaction.Commit())
	check(database.Close())
}
