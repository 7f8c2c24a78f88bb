# pyright: basic, reportInvalidTypeForm=false, reportGeneralTypeIssues=false, reportMissingImports=false
"""The Triton kernel behind ``batched_sums``. Only that module imports this one, because Triton may be missing."""

import triton
import triton.language as tl


@triton.jit(do_not_specialize=["chunks"], do_not_specialize_on_alignment=["table"])
def partial_sums(
    spans, table, out, chunks, ROWS: tl.constexpr, BLOCK: tl.constexpr, SPAN: tl.constexpr
) -> None:
    """Multiply ``SPAN`` words of each of ``ROWS`` chunks by ``table``, and store one sum for each chunk.

    ``spans`` has the address and the size in bytes of each chunk. ``out`` has a row for each chunk, and a column for each
    program along axis 1. The chunks of a program share each load from the table, which is twice as large as their words.
    """
    rows = tl.program_id(0) * ROWS + tl.arange(0, ROWS)
    column = tl.program_id(1)
    exists = rows < chunks
    addresses = tl.load(spans + 2 * rows, mask=exists, other=0)
    sizes = tl.load(spans + 2 * rows + 1, mask=exists, other=0).to(tl.int32)
    words = sizes // 4
    first = column * SPAN
    starts = addresses.to(tl.pointer_type(tl.int32))

    sums = tl.zeros((ROWS, BLOCK), dtype=tl.int64)
    end = tl.minimum(first + SPAN, tl.max(words, axis=0))
    while first < end:
        places = first + tl.arange(0, BLOCK)
        data = tl.load(starts[:, None] + places[None, :], mask=places[None, :] < words[:, None], other=0)
        sums += data.to(tl.int64) * tl.load(table + places)[None, :]
        first += BLOCK
    total = tl.sum(sums, axis=1)

    # The last one to three bytes count as one more word.
    tail = tl.where(column == 0, sizes % 4, 0)
    tail_starts = addresses.to(tl.pointer_type(tl.uint8)) + 4 * words
    word = tl.zeros((ROWS,), dtype=tl.int64)
    for byte in tl.static_range(3):
        word += tl.load(tail_starts + byte, mask=byte < tail, other=0).to(tl.int64) << (8 * byte)
    total += word * tl.load(table + words, mask=tail > 0, other=0)
    tl.store(out + rows * tl.num_programs(1) + column, total, mask=exists)
