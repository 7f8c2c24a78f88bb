"""``write_shards.py LIBRARY SAMPLES SHARDS FOLDER`` writes the files that webdataset or litdata reads. A sample is its number."""

import sys


def for_webdataset(samples, shards, folder):
    import webdataset

    with webdataset.ShardWriter(f"{folder}/%02d.tar", maxcount=samples // shards, verbose=0) as writer:
        for number in range(samples):
            writer.write({"__key__": str(number), "cls": number})


def for_litdata(samples, shards, folder):
    from litdata.streaming import Cache

    cache = Cache(folder, chunk_size=samples // shards)
    for number in range(samples):
        cache[number] = number
    cache.done()
    cache.merge()


if __name__ == "__main__":
    library, samples, shards, folder = sys.argv[1:]
    {"webdataset": for_webdataset, "litdata": for_litdata}[library](int(samples), int(shards), folder)
