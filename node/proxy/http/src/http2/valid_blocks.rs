//! Header blocks that need no second validation. Most calls of a gRPC connection have the same head and trailers.

/// Number of blocks that are kept: one for heads and one for trailers.
const BLOCKS: usize = 2;
/// Maximum size of a block that is kept, in bytes, as sent and as a header list.
const MAX_LENGTH: usize = 256;
const MAX_LIST_SIZE: usize = 1024;

/// The last valid blocks since the compression table has changed.
#[derive(Debug, Default)]
pub(super) struct ValidBlocks {
    /// Each block with the size of its header list.
    blocks: [(Vec<u8>, usize); BLOCKS],
    oldest: usize,
}

impl ValidBlocks {
    pub(super) fn add(&mut self, block: &[u8], list_size: usize) {
        if block.len() <= MAX_LENGTH && list_size <= MAX_LIST_SIZE {
            let (bytes, size) = &mut self.blocks[self.oldest];
            block.clone_into(bytes);
            *size = list_size;
            self.oldest = (self.oldest + 1) % BLOCKS;
        }
    }

    /// The size of the block's header list, if the block is known to be valid.
    pub(super) fn find(&self, block: &[u8]) -> Option<usize> {
        self.blocks.iter().find(|(bytes, _)| !bytes.is_empty() && bytes == block).map(|(_, list_size)| *list_size)
    }

    pub(super) fn clear(&mut self) {
        self.blocks.iter_mut().for_each(|(bytes, _)| bytes.clear());
    }
}
