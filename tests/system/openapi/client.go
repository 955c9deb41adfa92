// Uses the package that OpenAPI Generator has generated. The argument is a node's URL.
package main

import (
	"context"
	"fmt"
	"log"
	"net/http"
	"os"

	sagedb "github.com/GIT_USER_ID/GIT_REPO_ID"
)

func main() {
	config := sagedb.NewConfiguration()
	config.Servers[0].URL = os.Args[1]
	client := sagedb.NewAPIClient(config)
	keys := client.OneKeyAPI
	ctx := context.Background()

	must(keys.PutValue(ctx).Key("greeting").Body("hello").Execute())
	fmt.Println(must(keys.GetValue(ctx).Key("greeting").Execute()).Value)

	fmt.Println(must(keys.AddToCounter(ctx).Key("ann").Execute()).GetValue())
	fmt.Println(must(keys.AddToCounter(ctx).Key("ann").By("9007199254740994").Execute()).GetValue())
	fmt.Println(must(keys.AddToCounter(ctx).Key("scores").Member("ann").By("1.5").Execute()).GetScore())

	hasFunds := sagedb.CompareBody{Key: "ann"}
	hasFunds.SetMin(5)
	transfer := sagedb.TxnBody{
		If:   []sagedb.CompareBody{hasFunds},
		Then: []sagedb.OpBody{increment("ann", -5), increment("bob", 5)},
	}
	fmt.Println(must(client.ManyKeysAPI.Transact(ctx).TxnBody(transfer).Execute()).Results[1].Value)

	fmt.Println(len(must(client.TheProcessAPI.Cluster(ctx).Execute()).Groups))
}

func increment(key string, by int64) sagedb.OpBody {
	op := sagedb.OpBody{Op: sagedb.INCR, Key: key}
	op.SetBy(by)
	return op
}

func must[T any](reply T, response *http.Response, err error) T {
	if err != nil {
		log.Fatal(err, response)
	}
	return reply
}
